// Bindings that allocate symmetric memory and export it through DLPack.
#include <pybind11/stl.h>

#include <cstddef>
#include <memory>
#include <string>
#include <utility>

#include "hora/bindings/bind.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/signals.h"
#include "hora/bindings/tensor/dlpack_export.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

std::shared_ptr<SymmetricMemory> Allocate(int process_set, std::size_t bytes,
                                          const std::string& description) {
  const std::shared_ptr<Engine> engine = CurrentEngine();
  // The interrupted allocation holds the allocator's lock.
  thread_local bool is_allocating = false;
  if (std::exchange(is_allocating, true)) {
    Raise(Status(StatusCode::kInvalidArgument,
                 "symmetric memory: a signal handler has interrupted an allocation, and cannot "
                 "start another one. Allocate after the handler has returned"));
  }
  Result<std::shared_ptr<SymmetricMemory>> memory;
  try {
    CallInterruptibly([&] { memory = engine->AllocateSymmetric(process_set, bytes, description); });
  } catch (...) {
    is_allocating = false;
    throw;
  }
  is_allocating = false;
  return ValueOrRaise(std::move(memory));
}

}  // namespace

void BindSymmetricMemory(py::module_& module) {
  py::class_<SymmetricMemory, std::shared_ptr<SymmetricMemory>>(module, "SymmetricMemory")
      .def_property_readonly("nbytes",
                             [](const SymmetricMemory& memory) { return memory.slice().size(); })
      .def("__dlpack__", [](const std::shared_ptr<SymmetricMemory>& memory,
                            const py::kwargs&) { return ExportDLPack(memory, memory->slice()); })
      .def("__dlpack_device__", [](const SymmetricMemory&) { return DLPackDevice({}); });
  module.def("symmetric_memory", &Allocate, py::arg("process_set"), py::arg("nbytes"),
             py::arg("description"));
}

}  // namespace hora::bindings
