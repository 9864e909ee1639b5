#include "hora/bindings/gradients/new_objects.h"

namespace hora::bindings {

namespace py = pybind11;

void NewObjects::Update() {
  auto* const kind = reinterpret_cast<PyTypeObject*>(kind_.ptr());
  const py::list young = get_objects_(0);
  // After a collection, the marker is in an older generation, and all young objects are new.
  for (Py_ssize_t index = PyList_GET_SIZE(young.ptr()) - 1; index >= 0; --index) {
    PyObject* const object = PyList_GET_ITEM(young.ptr(), index);
    if (object == marker_.ptr()) break;
    if (PyObject_TypeCheck(object, kind)) addresses_.insert(AddressOf(object));
  }
}

}  // namespace hora::bindings
