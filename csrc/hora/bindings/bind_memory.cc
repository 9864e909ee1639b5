// Bindings for non-temporal copies and checksums of CPU tensors.
#include <optional>
#include <span>

#include "hora/bindings/bind.h"
#include "hora/bindings/python/gil.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/collectives/shm/nontemporal_copy.h"
#include "hora/kernels/crc32c.h"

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

std::uint32_t ChecksumOf(const py::iterable& tensors) {
  std::uint32_t sum = 0;
  for (const py::handle tensor : tensors) {
    if (const auto bytes = BytesOnHost(tensor)) sum += Crc32c(*bytes);
  }
  return sum;
}

}  // namespace

void BindMemory(py::module_& module) {
  module.def("copy_nontemporal", &CopyTensor, py::arg("to"), py::arg("source"));
  module.def("checksum", &ChecksumOf, py::arg("tensors"));
}

}  // namespace hora::bindings
