// Bindings for memory that the ranks of a host share. Both classes export the buffer protocol.
#include <pybind11/pybind11.h>

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <utility>

#include "hora/bindings/bind.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/shm/host_memory.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

template <typename Memory>
py::buffer_info BufferOfMemory(Memory& memory) {
  const std::span<std::byte> bytes = memory.bytes();
  return {reinterpret_cast<std::uint8_t*>(bytes.data()), static_cast<py::ssize_t>(bytes.size())};
}

HostMapping::Mode MappingMode(bool is_shared) {
  return is_shared ? HostMapping::Mode::kShared : HostMapping::Mode::kCopyOnWrite;
}

std::shared_ptr<HostMemory> OpenHostMemory(std::uint64_t key, std::size_t bytes, int members) {
  const auto directory = ValueOrRaise(CurrentEngine()->host_regions());
  return ValueOrRaise(HostMemory::Open(*directory, key, bytes, members));
}

void ReserveHostMemory(const HostMemory& memory, std::size_t part, std::size_t parts) {
  if (part >= parts) throw py::value_error("part must be less than parts");
  CallWithoutGil([&] { return memory.Reserve(part, parts); });
}

std::unique_ptr<HostMapping> CreateHostMapping(std::shared_ptr<HostMemory> memory,
                                               std::size_t offset, std::size_t bytes,
                                               bool is_shared) {
  return ValueOrRaise(
      HostMapping::Create(std::move(memory), offset, bytes, MappingMode(is_shared)));
}

void RemapHostMapping(HostMapping& mapping, std::shared_ptr<HostMemory> memory, std::size_t offset,
                      bool is_shared) {
  RaiseIfError(mapping.Remap(std::move(memory), offset, MappingMode(is_shared)));
}

void DetachHostMapping(HostMapping& mapping) { RaiseIfError(mapping.Detach()); }

}  // namespace

void BindHostMemory(py::module_& module) {
  py::class_<HostMemory, std::shared_ptr<HostMemory>>(module, "HostMemory", py::buffer_protocol())
      .def(py::init(&OpenHostMemory), py::arg("key"), py::arg("nbytes"), py::arg("members"))
      .def_buffer(&BufferOfMemory<HostMemory>)
      .def("reserve", &ReserveHostMemory, py::arg("part"), py::arg("parts"));
  py::class_<HostMapping>(module, "HostMapping", py::buffer_protocol())
      .def(py::init(&CreateHostMapping), py::arg("memory"), py::arg("offset"), py::arg("nbytes"),
           py::arg("is_shared"))
      .def_buffer(&BufferOfMemory<HostMapping>)
      .def_property_readonly("address",
                             [](const HostMapping& mapping) {
                               return reinterpret_cast<std::uintptr_t>(mapping.bytes().data());
                             })
      .def("remap", &RemapHostMapping, py::arg("memory"), py::arg("offset"), py::arg("is_shared"))
      .def("detach", &DetachHostMapping)
      .def("is_modified", &HostMapping::IsModified);
  module.def("supports_copy_on_write", &HostMapping::SupportsCopyOnWrite);
}

}  // namespace hora::bindings
