// Pure functions that validate the ranks' requests and turn them into one response.
#pragma once

#include "hora/tensor/rank_map.h"
#include "hora/wire/request.h"
#include "hora/wire/response.h"

namespace hora {

// Returns whether a request or response of this kind carries first_dims. `has_splits` tells whether
// the ranks have reported their splits, which matters only for OpTraits::Rows::kSplits.
bool NegotiatesRows(OpKind kind, bool has_splits);

// Returns kInvalidArgument for a request that is invalid regardless of the other ranks. The
// submitting rank calls it, so that no user input can break the control plane.
Status CheckRequest(const Request& request);

// Returns the response to a request that all `size` ranks have submitted: the operation if they
// agree and it is valid, or else an error of bounded length. Deterministic.
Response Decide(SubtreeRequest request, int size, const RankMap& global_ranks);

// Returns an error that lists every field in which the variants differ, for example "allreduce
// 'grad.w': ranks disagree on shape: ranks 0, 2-3: [2, 3]; rank 1: [3, 2]. ...".
Status MismatchError(const SubtreeRequest& request, const RankMap& global_ranks);

}  // namespace hora
