// Bindings for copies, sums, checksums and projections of CPU tensors, and for a memory fence.
#include <atomic>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "hora/bindings/bind.h"
#include "hora/bindings/python/gil.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/collectives/shm/nontemporal_copy.h"
#include "hora/kernels/crc32c.h"
#include "hora/kernels/reduce/reduce.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

std::optional<std::span<std::byte>> BytesOnHost(py::handle tensor) {
  TensorView view;
  if (!ReadTensor(tensor, view) || view.device.type != DeviceType::kCpu) return std::nullopt;
  return view.bytes();
}

bool CopyTensor(py::handle to, py::handle from) {
  const auto target = BytesOnHost(to), source = BytesOnHost(from);
  if (!target || !source || source->empty() || target->size() != source->size()) return false;
  const GilRelease release;
  CopyNonTemporal(target->data(), source->data(), source->size());
  return true;
}

bool SumInPlace(const py::sequence& tensors, double scale) {
  TensorView first;
  if (!ReadTensor(tensors[0], first) || first.device.type != DeviceType::kCpu) return false;
  std::vector<std::byte*> buffers;
  for (const auto& tensor : tensors) {
    TensorView view;
    if (!ReadTensor(tensor, view) || view.device != first.device || view.dtype != first.dtype ||
        view.shape != first.shape) {
      return false;
    }
    buffers.push_back(view.data);
  }
  const GilRelease release;
  Reduce({.dtype = first.dtype, .postscale = scale}, {buffers.data(), buffers.size()}, buffers,
         static_cast<std::size_t>(first.shape.num_elements()));
  return true;
}

std::uint32_t ChecksumOf(const py::iterable& tensors) {
  std::uint32_t sum = 0;
  for (const py::handle tensor : tensors) {
    if (const auto bytes = BytesOnHost(tensor)) sum += Crc32c(*bytes);
  }
  return sum;
}

// The sum of the squares of some elements, and their dot product with the weights.
using Projection = std::pair<double, double>;

template <typename T>
Projection ProjectElements(const T* elements, std::size_t step, std::span<const double> weights) {
  double squares = 0, product = 0;
  for (std::size_t i = 0; i < weights.size(); ++i) {
    const auto element = static_cast<double>(elements[i * step]);
    squares += element * element;
    product += element * weights[i];
  }
  return {squares, product};
}

std::optional<Projection> Project(py::handle tensor, std::size_t start, std::size_t step,
                                  py::handle weights) {
  TensorView view;
  if (!ReadTensor(tensor, view) || view.device.type != DeviceType::kCpu) return std::nullopt;
  const auto size = static_cast<std::size_t>(view.shape.num_elements());
  if (start >= size || step == 0) return std::nullopt;
  const std::size_t count = (size - start - 1) / step + 1;
  const auto bytes = HostBytesOf(weights, DType::kFloat64);
  if (count > bytes.size() / sizeof(double)) return std::nullopt;
  const std::span used(reinterpret_cast<const double*>(bytes.data()), count);
  if (view.dtype == DType::kFloat32) {
    return ProjectElements(reinterpret_cast<const float*>(view.data) + start, step, used);
  }
  if (view.dtype == DType::kFloat64) {
    return ProjectElements(reinterpret_cast<const double*>(view.data) + start, step, used);
  }
  return std::nullopt;
}

}  // namespace

void BindMemory(py::module_& module) {
  module.def("copy_nontemporal", &CopyTensor, py::arg("to"), py::arg("source"));
  module.def("memory_fence", [] { std::atomic_thread_fence(std::memory_order_seq_cst); });
  module.def("sum_in_place", &SumInPlace, py::arg("tensors"), py::arg("scale"));
  module.def("checksum", &ChecksumOf, py::arg("tensors"));
  module.def("project", &Project, py::arg("tensor"), py::arg("start"), py::arg("step"),
             py::arg("weights"));
}

}  // namespace hora::bindings
