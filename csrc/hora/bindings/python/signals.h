// Runs Python's signal handlers during a blocking call.
#pragma once

#include <pybind11/pybind11.h>

#include <functional>

namespace hora::bindings {

// Calls `function` without the GIL, in a CancellationScope that runs the signal handlers. If one
// raises, the waits of `function` end early, and this call then throws that exception.
void CallInterruptibly(const std::function<void()>& function);

// Raises `error` in the main thread as soon as that thread runs Python code. Requires the GIL.
void RaiseAgainInMainThread(const pybind11::error_already_set& error);

}  // namespace hora::bindings
