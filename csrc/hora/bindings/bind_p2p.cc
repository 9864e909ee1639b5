// Bindings for point-to-point send and receive.
#include <pybind11/pybind11.h>

#include <cstdint>
#include <memory>
#include <string>
#include <utility>

#include "hora/bindings/bind.h"
#include "hora/bindings/c10d/messages.h"
#include "hora/bindings/engine_registry.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/engine/lanes/gpu_backend_selection.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

std::shared_ptr<ProcessSet> SetOrRaise(int process_set) {
  Result<std::shared_ptr<ProcessSet>> set = FindSet(process_set);
  if (!set) Raise(set.error());
  return std::move(*set);
}

py::object Send(py::handle tensor, int to, std::int32_t tag, int process_set) {
  return c10d::StartMessage({.is_send = true, .tensor = tensor, .peer = to, .tag = tag},
                            process_set);
}

py::object Receive(py::handle tensor, int from, std::int32_t tag, int process_set) {
  return c10d::StartMessage({.tensor = tensor, .peer = from, .tag = tag}, process_set);
}

void CancelSend(int to, const std::string& message, int process_set) {
  RaiseIfError(SetOrRaise(process_set)->CancelSend(to, Status(StatusCode::kStalled, message)));
}

void CancelReceives(int from, std::int32_t tag, const std::string& message, int process_set) {
  const Status cause(StatusCode::kStalled, message);
  RaiseIfError(SetOrRaise(process_set)->CancelReceives(from, tag, cause));
}

}  // namespace

void BindP2p(py::module_& module) {
  module.def("send", &Send, py::arg("tensor"), py::arg("to"), py::arg("tag"),
             py::arg("process_set") = 0);
  module.def("receive", &Receive, py::arg("tensor"), py::arg("source"), py::arg("tag"),
             py::arg("process_set") = 0);
  module.def("cancel_send", &CancelSend, py::arg("to"), py::arg("message"), py::arg("process_set"));
  module.def("cancel_receives", &CancelReceives, py::arg("source"), py::arg("tag"),
             py::arg("message"), py::arg("process_set"));
  module.def("log_staging_between_hosts", &LogStagingBetweenHosts, py::arg("rank"));
}

}  // namespace hora::bindings
