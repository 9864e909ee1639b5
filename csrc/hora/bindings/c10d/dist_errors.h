// Makes the errors of a torch.distributed group instances of PyTorch's exception classes.
#pragma once

#include <pybind11/pybind11.h>

namespace hora::bindings::c10d {

// Returns the result of `body`. Passes its Python exception, if any, through add_dist_class of
// dist_errors.py. Requires the GIL.
template <class Body>
auto WithDistErrors(Body&& body) try {
  return body();
} catch (const pybind11::error_already_set& raised) {
  const pybind11::object& error = raised.value();
  if (!raised.matches(PyExc_RuntimeError)) throw;
  pybind11::module_::import("hora.torch.distributed.dist_errors").attr("add_dist_class")(error);
  PyErr_SetObject(pybind11::type::handle_of(error).ptr(), error.ptr());
  throw pybind11::error_already_set();
}

}  // namespace hora::bindings::c10d
