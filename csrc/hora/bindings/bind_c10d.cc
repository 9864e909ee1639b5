// Bindings for the operations and the flight recorder of torch.distributed groups.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <system_error>
#include <tuple>
#include <utility>
#include <vector>

#include "hora/base/logging.h"
#include "hora/base/service_thread.h"
#include "hora/bindings/bind.h"
#include "hora/bindings/c10d/call_plan.h"
#include "hora/bindings/c10d/dist_errors.h"
#include "hora/bindings/c10d/flight_recorder.h"
#include "hora/bindings/c10d/group_calls.h"
#include "hora/bindings/ops/bound_handle.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/fastcall.h"
#include "hora/bindings/python/gil.h"
#include "hora/engine/stall_log.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

using c10d::FlightRecorder;
using c10d::GroupCalls;
using c10d::WithDistErrors;
using CallsPtr = std::shared_ptr<GroupCalls>;

py::object NullIfNone(PyObject* value) {
  return value == Py_None ? py::object() : py::reinterpret_borrow<py::object>(value);
}

// Takes (begin, end, is_written) for each range.
Footprint FootprintOfRanges(const py::iterable& given) {
  std::vector<Footprint::Range> ranges;
  for (const py::handle each : given) {
    const auto [begin, end, is_written] =
        each.cast<std::tuple<std::uintptr_t, std::uintptr_t, bool>>();
    ranges.push_back({begin, end, is_written});
  }
  return Footprint(std::move(ranges));
}

// call(method, arguments[, original_method, signature, finish]). `self` is a capsule.
PyObject* CallMethod(PyObject* self, PyObject* const* args, Py_ssize_t count) {
  return Guarded([&] {
    if (count != 2 && count != 5) throw py::type_error("call() takes 2 or 5 arguments");
    GroupCalls& calls = **static_cast<CallsPtr*>(PyCapsule_GetPointer(self, nullptr));
    GroupCalls::Staging staging;
    if (count == 5) staging = {c10d::FindMethod(args[2]), NullIfNone(args[3]), NullIfNone(args[4])};
    return WithDistErrors([&] { return calls.Call(args[0], args[1], staging).release().ptr(); });
  });
}

py::object CallFunctionOf(CallsPtr calls) {
  static PyMethodDef definition = {"call", AsCFunction(CallMethod), METH_FASTCALL,
                                   "Starts a method of the process group."};
  const py::capsule self(new CallsPtr(std::move(calls)),
                         [](void* owner) { delete static_cast<CallsPtr*>(owner); });
  return StealOrRaise(PyCFunction_New(&definition, self.ptr()));
}

// Dumps from a new thread, because a late rank may never call into the group again.
void DumpFlightRecorderAsync() {
  try {
    StartServiceThread("hora-recorder", [] {
      if (const GilAcquire python; python.ok()) FlightRecorder::Instance().DumpAfterTimeout();
    }).detach();
  } catch (const std::system_error& failure) {
    Log(LogLevel::kDebug, -1, failure.what());
  }
}

}  // namespace

void BindC10d(py::module_& module) {
  c10d::AddOperationType(module);
  py::class_<GroupCalls, CallsPtr>(module, "GroupCalls")
      .def(py::init([](int group, double timeout_s, const py::type& work_class,
                       const py::object& done, const py::object& completions,
                       const py::object& p2p_completions) {
             return std::make_shared<GroupCalls>(
                 group, timeout_s,
                 GroupCalls::Works{work_class, done, completions, p2p_completions});
           }),
           py::arg("group"), py::arg("timeout_s"), py::arg("work_class"), py::arg("done"),
           py::arg("completions"), py::arg("p2p_completions"))
      .def_property_readonly("call", &CallFunctionOf)
      .def_property_readonly("last_number",
                             [](GroupCalls& calls) { return calls.collectives().last_number(); })
      .def_property_readonly("cuda_device",
                             [](GroupCalls& calls) { return calls.collectives().cuda_device(); })
      .def("poll",
           [](GroupCalls& calls) { calls.collectives().Poll(calls.collectives().last_number()); })
      .def("raise_late_failure",
           [](GroupCalls& calls) {
             WithDistErrors([&] { calls.collectives().RaiseLateFailure(); });
           })
      .def("add_staged_outputs",
           [](GroupCalls& calls, std::uint64_t number, const py::iterable& ranges) {
             calls.collectives().AddStagedOutputs(number, FootprintOfRanges(ranges));
           })
      .def("advance_conflicting",
           [](GroupCalls& calls, const py::iterable& ranges, std::optional<double> seconds) {
             return calls.collectives().AdvanceConflicting(FootprintOfRanges(ranges),
                                                           DeadlineAfter(seconds));
           })
      .def("set_has_deferred_calls",
           [](GroupCalls& calls, bool value) { calls.collectives().set_has_deferred_calls(value); })
      .def(
          "set_p2p_timeout",
          [](GroupCalls& calls, double seconds) { calls.p2p().set_timeout(seconds); },
          py::arg("seconds"))
      .def(
          "cancel_receives",
          [](GroupCalls& calls, int source, std::int32_t tag, double waited_s) {
            WithDistErrors([&] { calls.p2p().Cancel({.peer = source, .tag = tag}, waited_s); });
          },
          py::arg("source"), py::arg("tag"), py::arg("waited_s"));
  module.def("method_names", [](const py::str& name) {
    const c10d::Method* method = c10d::FindMethod(name.ptr());
    if (method == nullptr) throw py::key_error(name.cast<std::string>());
    return std::pair(method->call, method->family);
  });
  StallCallbacks::Instance().on_group_timeout.store(&DumpFlightRecorderAsync);
  module.def(
      "configure_flight_recorder",
      [](std::size_t capacity, py::object dump) {
        FlightRecorder::Instance().Configure(capacity, std::move(dump));
      },
      py::arg("capacity"), py::arg("dump"));
  module.def("flight_records", [] { return FlightRecorder::Instance().Records(); });
}

}  // namespace hora::bindings
