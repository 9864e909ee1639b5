// Reads the attributes of parameters and gradients. All functions require the GIL.
#pragma once

#include <pybind11/pybind11.h>

#include <cstdint>
#include <optional>

#include "hora/bindings/tensor/tensor_access.h"
#include "hora/tensor/tensor_view.h"

namespace hora::bindings {

// Python functions for what only PyTorch knows about a gradient.
struct GradientQueries {
  pybind11::object checksum;   // (gradient) -> 32 bits, for any layout
  pybind11::object use_count;  // (address of a storage) -> the number of its references
  // The next four take lists of tensors, and need few allocations and launches for any number.
  pybind11::object clone_all;     // (tensors) -> their copies
  pybind11::object copy_all;      // (targets, sources)
  pybind11::object multiply_all;  // (tensors of one dtype and device, factor)
  pybind11::object zero_all;      // (tensors of one dtype and device)
  // (parameter, task) -> whether the CopyTask may wait. It then runs before the script continues.
  pybind11::object defer_copy;
};

pybind11::object GradientOf(pybind11::handle parameter);
void SetGradient(pybind11::handle parameter, pybind11::handle gradient);
long VersionOf(pybind11::handle tensor);
std::int64_t ElementCountOf(pybind11::handle tensor);
bool RequiresGrad(pybind11::handle tensor);
bool IsSparse(pybind11::handle tensor);
bool IsOnCpu(pybind11::handle tensor);
bool IsOnGpu(pybind11::handle tensor);
// Returns true if another tensor has the same storage.
bool HasAliases(pybind11::handle tensor, const GradientQueries& queries);
// Returns the dtype of a parameter's gradient, which `grad_dtype` can override.
pybind11::object GradientDTypeOf(pybind11::handle parameter);
// Returns true if the parameter has no post-accumulate hook other than the running one.
bool HasSingleHook(pybind11::handle parameter);

// Returns `tensor.data`, which keeps the memory alive even if the script rebinds the tensor's.
pybind11::object AliasOf(pybind11::handle tensor);

// Returns the gradient's memory, or nullopt if only Python can submit the gradient.
std::optional<TensorView> PlainMemory(pybind11::handle gradient, Layouts layouts);

struct AddressRange {
  std::uintptr_t begin = 0;
  std::uintptr_t end = 0;

  auto operator<=>(const AddressRange&) const = default;
};

// Returns the addresses of a tensor without gaps. Empty if the tensor has no dense memory.
AddressRange AddressesOf(pybind11::handle tensor);

}  // namespace hora::bindings
