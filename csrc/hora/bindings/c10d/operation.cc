#include "hora/bindings/c10d/operation.h"

#include "hora/bindings/c10d/dist_errors.h"
#include "hora/bindings/ops/bound_handle.h"
#include "hora/bindings/python/fastcall.h"

namespace hora::bindings::c10d {

namespace py = pybind11;

namespace {

struct OperationObject {
  PyObject_HEAD Operation* operation;  // owned
};

PyTypeObject* operation_type = nullptr;  // created once, never destroyed

Operation& OperationOf(PyObject* self) {
  return *reinterpret_cast<OperationObject*>(self)->operation;
}

void DestroyOperation(PyObject* self) {
  PyTypeObject* type = Py_TYPE(self);
  delete &OperationOf(self);
  type->tp_free(self);
  Py_DECREF(type);
}

std::optional<double> SecondsOrNone(PyObject* value) {
  if (value == Py_None) return std::nullopt;
  const double seconds = PyFloat_AsDouble(value);
  if (PyErr_Occurred() != nullptr) throw py::error_already_set();
  return seconds;
}

PyObject* WaitForOperation(PyObject* self, PyObject* timeout) {
  return Guarded([&] {
    WithDistErrors([&] { OperationOf(self).Wait(SecondsOrNone(timeout)); });
    Py_RETURN_NONE;
  });
}

PyObject* AdvanceOperation(PyObject* self, PyObject* seconds) {
  return Guarded([&] {
    const TimePoint deadline = DeadlineAfter(SecondsOrNone(seconds));
    return PyBool_FromLong(OperationOf(self).Advance(deadline));
  });
}

PyObject* PollOperation(PyObject* self, PyObject*) {
  return Guarded([&] { return PyBool_FromLong(OperationOf(self).Poll()); });
}

PyObject* SourceOfOperation(PyObject* self, PyObject*) {
  return PyLong_FromLong(OperationOf(self).source());
}

}  // namespace

void AddOperationType(py::module_& module) {
  static PyMethodDef methods[] = {
      {"wait", WaitForOperation, METH_O, "Blocks until the outputs are written."},
      {"advance", AdvanceOperation, METH_O, "Makes progress; returns whether wait() is ready."},
      {"poll", PollOperation, METH_NOARGS, "Returns whether the operation has completed."},
      {"source", SourceOfOperation, METH_NOARGS, "Returns the peer of a send or receive, or -1."},
      {}};
  static PyType_Slot slots[] = {{Py_tp_dealloc, reinterpret_cast<void*>(DestroyOperation)},
                                {Py_tp_methods, methods},
                                {0, nullptr}};
  operation_type = MakeType<OperationObject>("hora._core.Operation", slots);
  module.add_object("Operation", reinterpret_cast<PyObject*>(operation_type));
}

py::object MakeOperationObject(std::unique_ptr<Operation> operation) {
  auto* object = PyObject_New(OperationObject, operation_type);
  if (object == nullptr) throw py::error_already_set();
  object->operation = operation.release();
  return py::reinterpret_steal<py::object>(reinterpret_cast<PyObject*>(object));
}

}  // namespace hora::bindings::c10d
