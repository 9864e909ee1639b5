// Translation of a Status into a Python exception.
#pragma once

#include <pybind11/pybind11.h>

#include "hora/base/status.h"

namespace hora::bindings {

// Returns an error if a signal handler or `check()` raises; `check` may be null or None. The Python
// exception stays set, and Raise throws it. Acquires the GIL; callable from any thread.
Status CheckPythonSignals(pybind11::handle check);

// Throws the pending Python exception, or else the hora.errors exception for the status code.
// Requires the GIL.
[[noreturn]] void Raise(const Status& status);

inline void RaiseIfError(const Status& status) {
  if (!status.ok()) [[unlikely]]
    Raise(status);
}

}  // namespace hora::bindings
