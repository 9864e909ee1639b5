// Completes the request of a submission from its tensors.
#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "hora/base/status.h"
#include "hora/engine/process_set.h"
#include "hora/queue/tensor_entry.h"

namespace hora {

// Sets the dtype, device and shape from `first`, and the rows of an allgather or alltoall. Converts
// a broadcast's root from a global rank to a group rank. Without `splits`, an alltoall divides its
// rows evenly. Fails with kInvalidArgument, whose message does not name the operation.
Status FillRequest(const ProcessSet& set, const TensorView& first,
                   const std::optional<std::vector<std::int64_t>>& splits, TensorEntry& entry);

}  // namespace hora
