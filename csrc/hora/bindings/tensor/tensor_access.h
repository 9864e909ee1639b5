// Reads a Python tensor as a TensorView without depending on PyTorch.
#pragma once

#include <pybind11/pybind11.h>

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "hora/bindings/tensor/dlpack_abi.h"
#include "hora/tensor/tensor_view.h"

namespace hora::bindings {

// The memory layouts that a caller accepts.
enum class Layouts : std::uint8_t {
  kRowMajor,
  // The view of a channels-last tensor has the shape [N, (D,) H, W, C, 1]. The last dimension makes
  // it differ from the row-major shape even if C = H = W, so that the negotiation detects ranks
  // with different layouts. in_memory_order() in parameter_state.py returns the same shape.
  kRowMajorOrChannelsLast,
};

// Fills `view` and returns true if the engine can use the tensor as it is: dense, in one of the
// `layouts`, of a known dtype, and on the CPU or a GPU. Otherwise returns false, and the caller
// must convert the tensor or report the error. Never raises.
//
// Uses DLPack's C exchange API (PyTorch >= 2.11), or else the attributes of torch.Tensor. `view` is
// valid while `tensor` is alive and not resized. `is_new` skips the check for negative and
// conjugate views, for an output that was just allocated.
bool ReadTensor(pybind11::handle tensor, TensorView& view, Layouts layouts = Layouts::kRowMajor,
                bool is_new = false);

// Returns the tensor's DLPack description, which borrows from the tensor, or nullopt if the
// exchange API is missing or rejects the tensor. Never raises.
std::optional<dlpack::Tensor> DescribeTensor(pybind11::handle tensor);

// Returns the memory of a dense CPU tensor of `dtype`. Raises TypeError for any other tensor.
std::span<std::byte> HostBytesOf(pybind11::handle tensor, DType dtype);
std::span<float> FloatsOf(pybind11::handle tensor);  // the same for kFloat32

// Registers PyTorch's tensor classes. ReadTensor checks their instances for negative and conjugate
// views, and rejects subclasses, which may interpret memory in any way.
void SetTensorTypes(pybind11::handle types);

// DLPack's current_work_stream function, which gets the calling thread's stream. Null if the
// tensor's class has none (before PyTorch 2.11).
using StreamQuery = int (*)(std::int32_t device_type, std::int32_t device_index, void** stream);
StreamQuery StreamQueryOf(pybind11::handle tensor);
StreamQuery StreamQueryOfPyTorch();  // returns the query of the first registered class

}  // namespace hora::bindings
