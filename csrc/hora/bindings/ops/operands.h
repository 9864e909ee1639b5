// Reads the Python tensors of an operation into a TensorEntry.
#pragma once

#include <pybind11/pybind11.h>

#include <optional>

#include "hora/engine/process_set.h"
#include "hora/queue/tensor_entry.h"

namespace hora::bindings {

// The objects that an operation keeps alive. Each is None, a tensor, or a tuple of tensors.
struct Operands {
  pybind11::object input;
  pybind11::object output;
  pybind11::object result;  // returned to the caller: the output as a tensor or list, or None
};

// Reads the tensors into `entry`, whose kind and reduce op must be set. Allocates the output if it
// is None and the operation needs one. Returns nullopt if a tensor needs conversion or is invalid.
std::optional<Operands> ReadOperands(pybind11::handle input, pybind11::handle output,
                                     const ProcessSet& set, TensorEntry& entry);
// Like ReadOperands, for lists of tensors. Raises TypeError if the lists do not match.
std::optional<Operands> ReadGroup(pybind11::handle input, pybind11::handle output,
                                  const ProcessSet& set, TensorEntry& entry);

}  // namespace hora::bindings
