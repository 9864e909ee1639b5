// Local validation of a submission before it is enqueued.
#pragma once

#include "hora/base/status.h"
#include "hora/engine/resources/device_context.h"
#include "hora/queue/tensor_entry.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Validates `entry` for group rank `rank` of `size`. Fails with kInvalidArgument for a user error,
// and with kInternal for an inconsistent entry, which is a bug in the bindings.
Status CheckSubmission(const TensorEntry& entry, int rank, int size,
                       const RankMap& global_ranks = {});

// Selects the request's GPU for this rank. Fails with kInvalidArgument if the rank uses another
// GPU. A missing GPU is not an error here, because the operation reports it on all ranks.
Status SelectDevice(const Request& request, DeviceContext& device);

}  // namespace hora
