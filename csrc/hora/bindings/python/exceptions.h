// Translation of a Status into a Python exception.
#pragma once

#include <pybind11/pybind11.h>

#include <type_traits>
#include <utility>

#include "hora/base/result.h"
#include "hora/bindings/python/gil.h"

namespace hora::bindings {

// Returns an error if a signal handler or `check()` raises; `check` may be null or None. The Python
// exception stays set, and Raise throws it. Acquires the GIL; callable from any thread.
Status CheckPythonSignals(pybind11::handle check);

// Throws the pending Python exception, or else the hora.errors exception for the status code.
// Requires the GIL. The error of a torch.distributed collective gets the advice for that API.
[[noreturn]] void Raise(const Status& status, bool is_c10d_collective = false);

inline void RaiseIfError(const Status& status) {
  if (!status.ok()) [[unlikely]]
    Raise(status);
}

template <class T>
T ValueOrRaise(Result<T> result) {
  if (!result) Raise(result.error());
  return std::move(*result);
}

// Runs WithoutGil(function). Raises the error of its Status or Result, or returns the value.
template <class Function>
auto CallWithoutGil(const Function& function) {
  if constexpr (std::is_same_v<decltype(function()), Status>) {
    RaiseIfError(WithoutGil(function));
  } else {
    return ValueOrRaise(WithoutGil(function));
  }
}

// Takes the new reference that a CPython function has returned, or throws its error if it is null.
inline pybind11::object StealOrRaise(PyObject* result) {
  if (result == nullptr) throw pybind11::error_already_set();
  return pybind11::reinterpret_steal<pybind11::object>(result);
}

}  // namespace hora::bindings
