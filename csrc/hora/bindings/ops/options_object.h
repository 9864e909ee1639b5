// `_core.Options`: the parameters of an operation other than its name and tensors.
#pragma once

#include <pybind11/pybind11.h>

#include <cstdint>
#include <optional>
#include <vector>

#include "hora/wire/request.h"

namespace hora::bindings {

// Passed unchanged from hora.torch to the engine. Python constructs it with
// Options(kind, reduce_op=..., priority=...) and reads the arguments back as attributes.
struct Options {
  OpParams params;  // dtype, device and shapes are unset; they come from the tensors
  int process_set = 0;
  std::optional<std::vector<std::int64_t>> splits;  // alltoall rows per rank; nullopt splits evenly
};

// Creates the type and adds it to the module.
void AddOptionsType(pybind11::module_& module);
// Raises TypeError unless `object` is a _core.Options.
const Options& OptionsOf(pybind11::handle object);

// Converts the parameter tuple of a hora.codecs.Codec. Raises ValueError if it is invalid.
Compression CompressionOf(const pybind11::object& params);

}  // namespace hora::bindings
