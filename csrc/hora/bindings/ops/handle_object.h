// `_core.Handle`: an operation and its result, as a type of CPython's own. An object of pybind11
// costs as much as a small allreduce takes.
#pragma once

#include <pybind11/pybind11.h>

#include "hora/bindings/ops/bound_handle.h"

namespace hora::bindings {

// Makes the type and adds it to the module. Python may derive classes from it, without fields.
void AddHandleType(pybind11::module_& module);

// Raises TypeError for a class that is no kind of handle.
void CheckHandleType(const pybind11::type& type);

// A handle whose wait() returns `result`, of the class that hora.torch has for them, or else
// `_core.Handle` itself. `is_profiled`: waiting is a range of PyTorch's profiler.
pybind11::object MakeHandle(BoundHandle&& bound, pybind11::object result, bool is_profiled);

}  // namespace hora::bindings
