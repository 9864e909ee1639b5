// What ranks must agree on, of an operation's options and tensors.
#pragma once

#include "hora/base/status.h"
#include "hora/bindings/ops/options_object.h"
#include "hora/engine/process_set.h"
#include "hora/queue/tensor_entry.h"

namespace hora::bindings {

// `entry` has the options' parameters and its tensors; this adds what follows from both: dtype,
// device, shapes, the root's place in the set (people name it by its global rank), rows and splits.
// `described`, the first tensor, is the entry's input, or its output where it has no input.
// kInvalidArgument, without the name of the operation.
Status Describe(const Options& options, const ProcessSet& set, const TensorView& described,
                TensorEntry& entry);

}  // namespace hora::bindings
