#include "hora/bindings/python/signals.h"

#include <unistd.h>

#include <memory>
#include <optional>

#include "hora/base/cancellation.h"
#include "hora/bindings/python/gil.h"

namespace hora::bindings {

namespace py = pybind11;

void CallInterruptibly(const std::function<void()>& function) {
  // Only the main thread runs handlers. Another thread must not request the GIL during the exit.
  if (gettid() != getpid()) return WithoutGil(function);
  std::optional<py::error_already_set> raised;
  {
    const CancellationScope cancellation([&raised] {
      const py::gil_scoped_acquire gil;
      if (PyErr_CheckSignals() == 0) return Status::Ok();
      raised.emplace();
      return Status(StatusCode::kShutDown, "interrupted by a signal");
    });
    WithoutGil(function);
  }
  if (raised) throw py::error_already_set(*raised);
}

void RaiseAgainInMainThread(const py::error_already_set& error) {
  const auto raise = [](void* argument) {
    const auto exception = py::reinterpret_steal<py::object>(static_cast<PyObject*>(argument));
    PyErr_SetObject(py::type::handle_of(exception).ptr(), exception.ptr());
    return -1;
  };
  py::object exception = error.value();
  if (Py_AddPendingCall(raise, exception.ptr()) == 0) exception.release();
}

}  // namespace hora::bindings
