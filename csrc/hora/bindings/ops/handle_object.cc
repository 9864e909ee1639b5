#include "hora/bindings/ops/handle_object.h"

#include <pybind11/stl.h>

#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/tensor/torch_callbacks.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

constexpr const char* kCapsuleName = "hora._core.Handle";

struct HandleObject {
  BoundHandle bound;
  py::object result;
  bool is_profiled;

  const Handle& handle() const { return bound.handle(); }
};

// `other` is a Handle, or the capsule in which MakeHandle passes a new operation.
HandleObject ConstructHandle(py::handle other, py::object result) {
  if (PyCapsule_IsValid(other.ptr(), kCapsuleName)) {
    return std::move(*py::reinterpret_borrow<py::capsule>(other).get_pointer<HandleObject>());
  }
  if (!py::isinstance<HandleObject>(other)) {
    throw py::type_error("Handle() requires another Handle; submit an operation to create one");
  }
  const auto& source = other.cast<const HandleObject&>();
  return {source.bound, std::move(result), source.is_profiled};
}

std::optional<double> TimeoutSeconds(py::handle timeout) {
  if (timeout.is_none()) return std::nullopt;
  const double seconds = PyFloat_AsDouble(timeout.ptr());
  if (PyErr_Occurred() != nullptr) PyErr_Clear();  // `seconds` is -1
  if (seconds >= 0) return seconds;
  Raise(Error(StatusCode::kInvalidArgument,
              "timeout={} is not a number of seconds, 0 or more (None waits until done)",
              static_cast<std::string>(py::repr(timeout))));
}

py::object WaitForResult(HandleObject& self, py::handle timeout) {
  std::optional<ProfilerRange> range;
  if (self.is_profiled) range.emplace("wait", self.handle().name());
  self.bound.Wait(TimeoutSeconds(timeout), self.result);
  return self.result;
}

std::vector<std::shared_ptr<Gathered>> GatheredOf(const HandleObject& self) {
  const Handle& handle = self.handle();
  if (handle.done() && !handle.gathered().empty()) return handle.gathered();
  Raise(Error(StatusCode::kInvalidArgument, "'{}' is not a finished allgather or alltoall",
              handle.name()));
}

int LastJoined(const HandleObject& self) {
  const Handle& handle = self.handle();
  if (handle.done() && handle.last_joined() >= 0) return handle.last_joined();
  Raise(Error(StatusCode::kInvalidArgument, "'{}' is not a finished join", handle.name()));
}

}  // namespace

void AddHandleType(py::module_& module) {
  const auto is_done = [](const HandleObject& self) { return self.bound.IsDone(); };
  py::class_<HandleObject>(module, "Handle")
      .def(py::init(&ConstructHandle), py::arg("other"), py::arg("result") = py::none())
      .def("wait", &WaitForResult, py::arg("timeout") = py::none())
      .def("__call__", [](py::handle self) { return self.attr("wait")(); })  // may be overridden
      .def("done", is_done)
      .def("poll", is_done)
      .def("completed", [](const HandleObject& self) { return self.handle().done(); })
      .def("_gpu", [](const HandleObject& self) { return self.bound.gpu(); })
      .def("gathered", &GatheredOf)
      .def("last_joined", &LastJoined)
      .def("source", [](const HandleObject& self) { return self.handle().outcome().source; })
      .def_property_readonly("name", [](const HandleObject& self) { return self.handle().name(); });
}

void CheckHandleType(const py::type& type) {
  if (PyObject_IsSubclass(type.ptr(), py::type::of<HandleObject>().ptr()) == 1) return;
  throw py::type_error("the handle class must be a subclass of _core.Handle");
}

py::object MakeHandle(BoundHandle&& bound, py::object result, bool is_profiled) {
  HandleObject object{std::move(bound), std::move(result), is_profiled};
  const py::object& chosen = GetTorchCallbacks().handle_class;
  return chosen ? chosen(py::capsule(&object, kCapsuleName)) : py::cast(std::move(object));
}

}  // namespace hora::bindings
