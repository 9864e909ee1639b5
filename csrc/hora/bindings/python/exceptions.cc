#include "hora/bindings/python/exceptions.h"

#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include "hora/bindings/python/explanations.h"
#include "hora/bindings/python/lost_results.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

const char* ExceptionFor(StatusCode code) {
  switch (code) {
    case StatusCode::kInvalidArgument:
      return "UsageError";
    case StatusCode::kMismatch:
      return "MismatchError";
    case StatusCode::kPeerFailed:
      return "PeerFailedError";
    case StatusCode::kStalled:
      return "StallError";
    case StatusCode::kShutDown:
      return "ShutDownError";
    case StatusCode::kNotInitialized:
      return "NotInitializedError";
    case StatusCode::kTimeout:
      return "WaitTimeoutError";
    case StatusCode::kResource:
      return "ResourceError";
    case StatusCode::kOk:
    case StatusCode::kInternal:
      break;
  }
  return "InternalError";
}

bool MayFailGroup(StatusCode code) {
  return code != StatusCode::kInvalidArgument && code != StatusCode::kMismatch &&
         code != StatusCode::kNotInitialized && code != StatusCode::kTimeout;
}

}  // namespace

Status CheckPythonSignals(py::handle check) {
  const py::gil_scoped_acquire gil;
  if (PyErr_CheckSignals() != 0) {
    return Status(StatusCode::kShutDown, "interrupted by a signal");
  }
  if (!check || check.is_none()) return Status::Ok();
  const auto answer = py::reinterpret_steal<py::object>(PyObject_CallNoArgs(check.ptr()));
  return answer ? Status::Ok() : Status(StatusCode::kPeerFailed, "another rank has ended");
}

void Raise(const Status& cause, bool is_c10d_collective) {
  if (PyErr_Occurred() != nullptr) throw py::error_already_set();
  const Status status = cause;  // another thread may free `cause` while the GIL is released
  const FailureScope scope;
  const py::object exception = py::module_::import("hora.errors").attr(ExceptionFor(status.code()));
  // A message can quote bytes from the environment or a peer that are not valid UTF-8.
  const py::object message =
      py::bytes(ExplainedMessage(status, is_c10d_collective)).attr("decode")("utf-8", "replace");
  const Status blamed = WithLateRanks(status);
  const py::object error = exception(message, py::arg("reason") = static_cast<int>(blamed.reason()),
                                     py::arg("ranks") = blamed.ranks().ranks());
  if (MayFailGroup(status.code())) scope.Track(error);
  PyErr_SetObject(exception.ptr(), error.ptr());
  throw py::error_already_set();
}

}  // namespace hora::bindings
