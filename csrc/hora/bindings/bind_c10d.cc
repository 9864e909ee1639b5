// Bindings for the collectives and the flight recorder of torch.distributed groups.
#include <pybind11/stl.h>

#include <memory>
#include <optional>
#include <system_error>
#include <thread>
#include <utility>

#include "hora/base/logging.h"
#include "hora/bindings/bind.h"
#include "hora/bindings/c10d/collective_queue.h"
#include "hora/bindings/c10d/flight_recorder.h"
#include "hora/bindings/python/fastcall.h"
#include "hora/bindings/python/gil.h"
#include "hora/engine/stall_log.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

using c10d::CollectiveQueue;
using c10d::FlightRecorder;
using QueuePtr = std::shared_ptr<CollectiveQueue>;

// call(method, arguments[, original_method, signature, finish]). `self` is a capsule.
PyObject* CallCollective(PyObject* self, PyObject* const* args, Py_ssize_t count) {
  return Guarded([&]() -> PyObject* {
    if (count != 2 && count != 5) throw py::type_error("call() takes 2 or 5 arguments");
    const c10d::Method* method = c10d::FindMethod(args[0]);
    CollectiveQueue& queue = **static_cast<QueuePtr*>(PyCapsule_GetPointer(self, nullptr));
    if (method == nullptr) Py_RETURN_NONE;
    CollectiveQueue::Staging staging;
    if (count == 5) {
      staging = {c10d::FindMethod(args[2]), py::reinterpret_borrow<py::object>(args[3]),
                 py::reinterpret_borrow<py::object>(args[4])};
    }
    const std::optional<std::uint64_t> number = queue.Call(*method, args[1], staging);
    if (!number) Py_RETURN_NONE;
    return PyLong_FromUnsignedLongLong(*number);
  });
}

py::object CallFunctionOf(QueuePtr queue) {
  static PyMethodDef definition = {"call", AsCFunction(CallCollective), METH_FASTCALL,
                                   "Starts a collective."};
  const py::capsule self(new QueuePtr(std::move(queue)),
                         [](void* owner) { delete static_cast<QueuePtr*>(owner); });
  PyObject* function = PyCFunction_New(&definition, self.ptr());
  if (function == nullptr) throw py::error_already_set();
  return py::reinterpret_steal<py::object>(function);
}

// Dumps from a new thread, because a late rank may never call into the group again.
void DumpFlightRecorderAsync() {
  try {
    std::thread([] {
      if (const GilAcquire python; python.ok()) FlightRecorder::Instance().DumpAfterTimeout();
    }).detach();
  } catch (const std::system_error& failure) {
    Log(LogLevel::kDebug, -1, failure.what());
  }
}

}  // namespace

void BindC10d(py::module_& module) {
  py::class_<CollectiveQueue, QueuePtr>(module, "CollectiveQueue")
      .def(py::init<int, py::object>(), py::arg("group"), py::arg("runs_inline"))
      .def_property_readonly("call", &CallFunctionOf)
      .def("wait", &CollectiveQueue::Wait, py::arg("number"), py::arg("timeout"))
      .def("poll", &CollectiveQueue::Poll, py::arg("number"))
      .def_property_readonly("last_number", &CollectiveQueue::last_number)
      .def_property_readonly("cuda_device", &CollectiveQueue::cuda_device);
  SetGroupTimeoutCallback(&DumpFlightRecorderAsync);
  module.def(
      "configure_flight_recorder",
      [](std::size_t capacity, py::object dump) {
        FlightRecorder::Instance().Configure(capacity, std::move(dump));
      },
      py::arg("capacity"), py::arg("dump"));
  module.def("flight_records", [] { return FlightRecorder::Instance().Records(); });
}

}  // namespace hora::bindings
