// Status to Python exception: the one table.
#pragma once

#include <pybind11/pybind11.h>

#include "hora/base/status.h"

namespace hora::bindings {

// A signal's handler has raised, or `check()` does, which may be null or None: whoever waits is to
// end; the exception stays where it is, and Raise throws it. Any thread; takes the GIL.
Status CheckPythonSignals(pybind11::handle check);

// Throws the class of hora.errors that belongs to the code, or what CheckPythonSignals has found. The GIL is
// held.
[[noreturn]] void Raise(const Status& status);

inline void RaiseIfError(const Status& status) {
  if (!status.ok()) [[unlikely]]
    Raise(status);
}

}  // namespace hora::bindings
