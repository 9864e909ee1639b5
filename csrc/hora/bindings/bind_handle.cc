// Bindings for `Handle` and for `Gathered`, the output of an allgather or alltoall.
#include <pybind11/stl.h>

#include <memory>

#include "hora/bindings/bind.h"
#include "hora/bindings/ops/handle_object.h"
#include "hora/bindings/tensor/cuda_callbacks.h"
#include "hora/bindings/tensor/dlpack_export.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

py::object ToDLPack(const std::shared_ptr<Gathered>& gathered, const py::kwargs&) {
  return ExportDLPack(gathered, gathered->bytes(), gathered->device());
}

py::object MemoryOf(const Gathered& gathered) {
  const py::handle tensor = TensorOf(gathered.on_device());
  return tensor ? py::reinterpret_borrow<py::object>(tensor) : py::none();
}

}  // namespace

void BindHandle(py::module_& module) {
  AddHandleType(module);
  py::class_<Gathered, std::shared_ptr<Gathered>>(module, "Gathered")
      .def_property_readonly("first_dims", &Gathered::rows_by_rank)
      .def_property_readonly("nbytes",
                             [](const Gathered& gathered) { return gathered.bytes().size(); })
      .def_property_readonly("memory", &MemoryOf)
      .def("__dlpack__", &ToDLPack)
      .def("__dlpack_device__",
           [](const Gathered& gathered) { return DLPackDevice(gathered.device()); });
}

}  // namespace hora::bindings
