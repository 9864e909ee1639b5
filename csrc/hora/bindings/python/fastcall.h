// Support for functions that bypass pybind11, whose dispatch costs 0.5 µs for ten arguments.
#pragma once

#include <pybind11/pybind11.h>

#include <exception>
#include <new>

namespace hora::bindings {

// Runs the body of a CPython C function and translates C++ exceptions into Python errors.
template <class Body>
PyObject* Guarded(Body&& body) noexcept {
  try {
    return body();
  } catch (pybind11::error_already_set& raised) {
    raised.restore();
  } catch (const pybind11::builtin_exception& raised) {
    raised.set_error();
  } catch (const std::bad_alloc&) {
    PyErr_NoMemory();
  } catch (const std::exception& failure) {
    PyErr_SetString(PyExc_RuntimeError, failure.what());
  }
  return nullptr;
}

// Casts a function with any signature to the type that PyMethodDef requires.
template <class Function>
PyCFunction AsCFunction(Function* function) {
  return reinterpret_cast<PyCFunction>(reinterpret_cast<void (*)()>(function));
}

// Creates a Python type whose instances are `Object`s. `name` and `slots` must outlive the type.
template <class Object>
PyTypeObject* MakeType(const char* name, PyType_Slot* slots) {
  PyType_Spec spec{name, sizeof(Object), 0, Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
                   slots};
  PyObject* type = PyType_FromSpec(&spec);
  if (type == nullptr) throw pybind11::error_already_set();
  return reinterpret_cast<PyTypeObject*>(type);
}

}  // namespace hora::bindings
