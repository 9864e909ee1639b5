// The tensors of one operation, as Python gives them.
#pragma once

#include <pybind11/pybind11.h>

#include <optional>

#include "hora/engine/process_set.h"
#include "hora/queue/tensor_entry.h"

namespace hora::bindings {

// What an operation works on and keeps alive: None, a tensor, or a tuple of tensors that nobody can
// change.
struct Operands {
  pybind11::object input;
  pybind11::object output;
  pybind11::object result;  // what the caller gets: the output in its own form, or None
};

// Reads them into `entry`, whose parameters have the kind and the operator. An output that is None
// is made here, where the kind has one. Null: the operation does not take the tensor as it is.
std::optional<Operands> ReadOperands(pybind11::handle input, pybind11::handle output,
                                     const ProcessSet& set, TensorEntry& entry);
// The same for lists of tensors. Raises TypeError for those that do not belong together.
std::optional<Operands> ReadGroup(pybind11::handle input, pybind11::handle output,
                                  const ProcessSet& set, TensorEntry& entry);

}  // namespace hora::bindings
