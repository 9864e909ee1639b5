// `_core.Handle`: an operation and its result.
#pragma once

#include <pybind11/pybind11.h>

#include "hora/bindings/ops/bound_handle.h"

namespace hora::bindings {

// Creates the type and adds it to the module. Python may subclass it.
void AddHandleType(pybind11::module_& module);

// Raises TypeError unless `type` is a subclass of Handle.
void CheckHandleType(const pybind11::type& type);

// Returns a handle whose wait() returns `result`. Its class is the one that hora.torch registered,
// or else `_core.Handle`. With `is_profiled`, wait() is recorded as a PyTorch profiler range.
pybind11::object MakeHandle(BoundHandle&& bound, pybind11::object result, bool is_profiled);

}  // namespace hora::bindings
