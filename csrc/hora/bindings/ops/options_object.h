// `_core.Options`: what an operation is to do, besides its name and its tensors.
#pragma once

#include <pybind11/pybind11.h>

#include <cstdint>
#include <optional>
#include <vector>

#include "hora/wire/request.h"

namespace hora::bindings {

// One value from the functions of hora.torch down to the engine. Python makes it with
// Options(kind, reduce_op=…, priority=…), and reads the arguments as attributes.
struct Options {
  OpParams params;  // but for dtype, device and shapes, which the tensors have
  int process_set = 0;
  std::optional<std::vector<std::int64_t>> splits;  // alltoall: rows for each rank; null: evenly
};

// Makes the type and adds it to the module.
void AddOptionsType(pybind11::module_& module);

// Valid as long as the object. Raises TypeError for another one.
const Options& OptionsOf(PyObject* object);

// From Codec.terms of hora.codecs. Raises ValueError for what is no codec.
Compression CompressionOf(const pybind11::object& terms);

}  // namespace hora::bindings
