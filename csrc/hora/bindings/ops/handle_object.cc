#include "hora/bindings/ops/handle_object.h"

#include <pybind11/stl.h>
#include <structmember.h>

#include <memory>
#include <new>
#include <optional>
#include <utility>

#include "hora/base/format.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/fastcall.h"
#include "hora/bindings/tensor/torch_callbacks.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

struct HandleObject {
  PyObject_HEAD PyObject* weak_references;
  PyObject* result;
  BoundHandle bound;
  bool is_profiled;
};

PyTypeObject* handle_type = nullptr;  // created once, never destroyed

HandleObject& Of(PyObject* self) { return *reinterpret_cast<HandleObject*>(self); }

void Destroy(PyObject* self) {
  PyTypeObject* type = Py_TYPE(self);
  HandleObject& object = Of(self);
  if (object.weak_references != nullptr) PyObject_ClearWeakRefs(self);
  Py_XDECREF(object.result);
  std::destroy_at(&object.bound);
  type->tp_free(self);
  Py_DECREF(type);
}

py::object Make(PyTypeObject* type, BoundHandle&& bound, py::object result, bool is_profiled) {
  PyObject* self = type->tp_alloc(type, 0);
  if (self == nullptr) throw py::error_already_set();
  // A handle exposes no references to the garbage collector, and a backward pass creates hundreds
  // of handles, so untrack the handle unless a subclass has added members.
  if (PyType_IS_GC(type) && type->tp_basicsize == handle_type->tp_basicsize) {
    PyObject_GC_UnTrack(self);
  }
  HandleObject& object = Of(self);
  object.result = result.release().ptr();
  std::construct_at(&object.bound, std::move(bound));
  object.is_profiled = is_profiled;
  return py::reinterpret_steal<py::object>(self);
}

// Handle(other, result): the same operation with a different result.
PyObject* New(PyTypeObject* type, PyObject* args, PyObject* kwargs) {
  return Guarded([&]() -> PyObject* {
    PyObject* other = nullptr;
    PyObject* result = Py_None;
    if (kwargs != nullptr && PyDict_Size(kwargs) != 0) {
      throw py::type_error("Handle() takes no keyword arguments");
    }
    if (!PyArg_UnpackTuple(args, "Handle", 1, 2, &other, &result)) throw py::error_already_set();
    if (!PyObject_TypeCheck(other, handle_type)) {
      throw py::type_error("Handle() requires another Handle; submit an operation to create one");
    }
    return Make(type, BoundHandle(Of(other).bound), py::reinterpret_borrow<py::object>(result),
                Of(other).is_profiled)
        .release()
        .ptr();
  });
}

std::optional<double> TimeoutSeconds(PyObject* timeout) {
  if (timeout == nullptr || timeout == Py_None) return std::nullopt;
  const double seconds = PyFloat_AsDouble(timeout);
  if (PyErr_Occurred() != nullptr) PyErr_Clear();  // `seconds` is -1
  if (seconds >= 0) return seconds;
  Raise(Error(StatusCode::kInvalidArgument,
              "timeout={} is not a number of seconds, 0 or more (None waits until done)",
              static_cast<std::string>(py::repr(timeout))));
}

// Returns the only argument, passed by position or keyword, or null if there is none.
PyObject* TimeoutArgument(PyObject* const* args, Py_ssize_t count, PyObject* keywords) {
  const Py_ssize_t named = keywords == nullptr ? 0 : PyTuple_GET_SIZE(keywords);
  if (count + named > 1) throw py::type_error("wait() takes at most one argument, timeout");
  if (named == 1 &&
      PyUnicode_CompareWithASCIIString(PyTuple_GET_ITEM(keywords, 0), "timeout") != 0) {
    throw py::type_error("wait() takes no keyword argument other than timeout");
  }
  return count + named == 1 ? args[0] : nullptr;
}

PyObject* Wait(PyObject* self, PyObject* const* args, Py_ssize_t count, PyObject* keywords) {
  return Guarded([&] {
    HandleObject& object = Of(self);
    std::optional<ProfilerRange> range;
    if (object.is_profiled) range.emplace("wait", object.bound.handle().name());
    object.bound.Wait(TimeoutSeconds(TimeoutArgument(args, count, keywords)));
    return Py_NewRef(object.result);
  });
}

PyObject* Call(PyObject* self, PyObject* args, PyObject* kwargs) {
  if (PyTuple_GET_SIZE(args) != 0 || (kwargs != nullptr && PyDict_Size(kwargs) != 0)) {
    PyErr_SetString(PyExc_TypeError, "calling a Handle takes no arguments");
    return nullptr;
  }
  return PyObject_CallMethod(self, "wait", nullptr);  // a subclass may override wait()
}

PyObject* Done(PyObject* self, PyObject*) { return PyBool_FromLong(Of(self).bound.IsDone()); }

PyObject* Completed(PyObject* self, PyObject*) {
  return PyBool_FromLong(Of(self).bound.handle().done());
}

PyObject* Name(PyObject* self, void*) {
  const std::string& name = Of(self).bound.handle().name();
  return PyUnicode_FromStringAndSize(name.data(), static_cast<Py_ssize_t>(name.size()));
}

PyObject* GatheredOf(PyObject* self, PyObject*) {
  return Guarded([&] {
    const Handle& handle = Of(self).bound.handle();
    if (!handle.done() || handle.gathered().empty()) {
      Raise(Error(StatusCode::kInvalidArgument, "'{}' is not a finished allgather or alltoall",
                  handle.name()));
    }
    return py::cast(handle.gathered()).release().ptr();
  });
}

PyObject* Source(PyObject* self, PyObject*) {
  return PyLong_FromLong(Of(self).bound.handle().outcome().source);
}

PyObject* LastJoined(PyObject* self, PyObject*) {
  return Guarded([&] {
    const Handle& handle = Of(self).bound.handle();
    if (!handle.done() || handle.last_joined() < 0) {
      Raise(Error(StatusCode::kInvalidArgument, "'{}' is not a finished join", handle.name()));
    }
    return PyLong_FromLong(handle.last_joined());
  });
}

}  // namespace

void AddHandleType(py::module_& module) {
  static PyMethodDef methods[] = {
      {"wait", AsCFunction(Wait), METH_FASTCALL | METH_KEYWORDS,
       "Blocks until done; returns the result or raises the operation's error."},
      {"done", Done, METH_NOARGS, "Returns True if the operation has finished, also on the GPU."},
      {"poll", Done, METH_NOARGS, "Same as done()."},
      {"completed", Completed, METH_NOARGS, "Returns True if wait() would not block."},
      {"gathered", GatheredOf, METH_NOARGS, "Returns the outputs of an allgather or alltoall."},
      {"last_joined", LastJoined, METH_NOARGS, "Returns the last rank to join a finished join."},
      {"source", Source, METH_NOARGS, "Returns the peer of a finished send or receive, else -1."},
      {}};
  static PyGetSetDef properties[] = {
      {"name", Name, nullptr, "The name that matches this operation across ranks.", nullptr}, {}};
  static PyMemberDef members[] = {{"__weaklistoffset__", T_PYSSIZET,
                                   offsetof(HandleObject, weak_references), READONLY, nullptr},
                                  {}};
  static PyType_Slot slots[] = {{Py_tp_new, reinterpret_cast<void*>(New)},
                                {Py_tp_dealloc, reinterpret_cast<void*>(Destroy)},
                                {Py_tp_call, reinterpret_cast<void*>(Call)},
                                {Py_tp_methods, methods},
                                {Py_tp_getset, properties},
                                {Py_tp_members, members},
                                {0, nullptr}};
  handle_type = MakeType<HandleObject>("hora._core.Handle", slots, Py_TPFLAGS_BASETYPE);
  module.add_object("Handle", reinterpret_cast<PyObject*>(handle_type));
}

void CheckHandleType(const py::type& type) {
  if (PyType_IsSubtype(reinterpret_cast<PyTypeObject*>(type.ptr()), handle_type)) return;
  throw py::type_error("the handle class must be a subclass of _core.Handle");
}

py::object MakeHandle(BoundHandle&& bound, py::object result, bool is_profiled) {
  PyObject* chosen = GetTorchCallbacks().handle_class.ptr();
  auto* type = chosen == nullptr ? handle_type : reinterpret_cast<PyTypeObject*>(chosen);
  return Make(type, std::move(bound), std::move(result), is_profiled);
}

}  // namespace hora::bindings
