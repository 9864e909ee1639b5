// Bindings for point-to-point send and receive.
#include <pybind11/pybind11.h>

#include <cstdint>
#include <memory>
#include <utility>

#include "hora/bindings/bind.h"
#include "hora/bindings/c10d/point_to_point.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/ops/handle_object.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

py::object StartMessage(py::handle tensor, const c10d::Route& route, int process_set) {
  TensorView view;
  if (!c10d::ReadHostTensor(tensor, view)) {
    throw py::type_error("send and receive require a dense CPU tensor");
  }
  std::shared_ptr<ProcessSet> set = SetOrRaise(process_set);
  std::shared_ptr<Handle> handle = c10d::StartTransfer(*set, route, view);
  return MakeHandle(BoundHandle(std::move(set), std::move(handle),
                                py::reinterpret_borrow<py::object>(tensor), py::none()),
                    py::none(), /*is_profiled=*/false);
}

py::object Send(py::handle tensor, int to, std::int32_t tag, int process_set) {
  return StartMessage(tensor, {.is_send = true, .peer = to, .tag = tag}, process_set);
}

py::object Receive(py::handle tensor, int from, std::int32_t tag, int process_set) {
  return StartMessage(tensor, {.peer = from, .tag = tag}, process_set);
}

}  // namespace

void BindP2p(py::module_& module) {
  module.def("send", &Send, py::arg("tensor"), py::arg("to"), py::arg("tag"),
             py::arg("process_set") = 0);
  module.def("receive", &Receive, py::arg("tensor"), py::arg("source"), py::arg("tag"),
             py::arg("process_set") = 0);
}

}  // namespace hora::bindings
