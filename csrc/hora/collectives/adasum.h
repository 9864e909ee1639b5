// Adasum allreduce, which adds orthogonal gradients and averages parallel ones. See Saeed Maleki et
// al., "Scaling Distributed Training with Adaptive Summation", arXiv:2006.02924.
#pragma once

#include "hora/base/status.h"
#include "hora/collectives/collective_backend.h"

namespace hora {

// Runs an allreduce with ReduceOp::kAdasum on top of the other collectives of `backend`. `rank` is
// this rank's group rank. Uses `call`, blocks and fails like CollectiveBackend::Execute.
//
// Two gradients a and b of one tensor combine to (1 - a·b / 2|a|²) a + (1 - a·b / 2|b|²) b; a term
// with zero norm has weight 1. Any number of ranks combine pairwise in a binary tree in rank order;
// an unpaired gradient moves up unchanged. Absent ranks are not part of the tree, and a zero
// gradient does not change the result. The divisor is ignored.
//
// An alltoall sends part r of every tensor to rank r. Each of the ceil(log2 size) tree levels
// allgathers the dot products (24 bytes per pair and tensor). A last allgather returns the results.
//
// Supports fp16, bf16, fp32 and fp64, and throws InvariantError for other dtypes. Computes in fp32
// (fp64 for fp64) in one temporary copy of the batch. Dot products are fp64 and are added in rank
// order, and each element is computed once, so results are bitwise equal across ranks and runs.
Status RunAdasum(CollectiveBackend& backend, int rank, CollectiveCall& call);

}  // namespace hora
