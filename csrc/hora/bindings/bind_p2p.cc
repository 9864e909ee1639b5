// Bindings for point-to-point send and receive.
#include <pybind11/pybind11.h>

#include <cstdint>
#include <memory>
#include <string>
#include <string_view>
#include <utility>

#include "hora/base/format.h"
#include "hora/bindings/bind.h"
#include "hora/bindings/engine_registry.h"
#include "hora/bindings/ops/handle_object.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/tensor/tensor_access.h"
#include "hora/engine/lanes/gpu_backend_selection.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

std::shared_ptr<ProcessSet> SetOrRaise(int process_set) {
  Result<std::shared_ptr<ProcessSet>> set = FindSet(process_set);
  if (!set) Raise(set.error());
  return std::move(*set);
}

template <class Submit>
py::object SubmitP2p(std::string_view label, const py::object& tensor, int peer, std::int32_t tag,
                     int process_set, const Submit& submit) {
  TensorView view;
  if (!ReadTensor(tensor, view) || view.device.type != DeviceType::kCpu) {
    throw py::type_error("send and receive require a dense CPU tensor");
  }
  std::shared_ptr<ProcessSet> set = SetOrRaise(process_set);
  auto handle = std::make_shared<Handle>(fmt::format("{} {}, tag {}", label, peer, tag));
  RaiseIfError(submit(*set, view, handle));
  return MakeHandle(BoundHandle(std::move(set), std::move(handle), tensor, py::none()), py::none(),
                    /*is_profiled=*/false);
}

py::object Send(const py::object& tensor, int to, std::int32_t tag, int process_set) {
  return SubmitP2p("send to rank", tensor, to, tag, process_set,
                   [&](ProcessSet& set, const TensorView& view, const auto& handle) {
                     return set.Send(to, tag, {view.data, view.nbytes()}, handle);
                   });
}

py::object Receive(const py::object& tensor, int from, std::int32_t tag, int process_set) {
  return SubmitP2p("receive from rank", tensor, from, tag, process_set,
                   [&](ProcessSet& set, const TensorView& view, const auto& handle) {
                     return set.Receive(from, tag, {view.data, view.nbytes()}, handle);
                   });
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
