// A Python tensor as a TensorView, without knowing PyTorch.
#pragma once

#include <pybind11/pybind11.h>

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "hora/tensor/tensor_view.h"

namespace hora::bindings {

// Reads the tensor's memory into `view` where the engine can work on it as it is: dense and
// row-major, of a dtype that the core knows, on the CPU or a GPU. False where somebody has to
// prepare the tensor, or to say what is wrong with it. The one place that knows; raises nothing.
//
// Reads through DLPack's C exchange API (PyTorch ≥ 2.11), else through attributes as those of
// torch.Tensor. Borrows: valid while `tensor` is referenced and not resized. `is_new`: it was just
// made for a result, and so is not asked whether it is a view that negates.
bool ReadTensor(pybind11::handle tensor, TensorView& view, bool is_new = false);

// The memory of a dense tensor of this type on the CPU. Raises TypeError for another one.
std::span<std::byte> HostBytesOf(pybind11::handle tensor, DType dtype);
std::span<float> FloatsOf(pybind11::handle tensor);  // of kFloat32

// PyTorch's classes of tensors, of which views may negate or conjugate what lies in memory. What is
// derived from them may mean anything by its memory, and is never read.
void SetTensorTypes(pybind11::handle types);

// What tells which stream of a GPU the calling thread works on: DLPack's current_work_stream of the
// tensor's class; null where the class has none (before PyTorch 2.11).
using StreamQuery = int (*)(std::int32_t device_type, std::int32_t device_index, void** stream);
StreamQuery StreamQueryOf(pybind11::handle tensor);
StreamQuery StreamQueryOfPyTorch();  // of the first of its classes

}  // namespace hora::bindings
