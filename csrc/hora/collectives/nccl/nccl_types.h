// Maps hora's dtypes and reduce ops to NCCL's.
#pragma once

#include <cstdint>
#include <optional>

#include "hora/collectives/nccl/nccl_api.h"
#include "hora/tensor/dtype.h"
#include "hora/tensor/reduce_op.h"

namespace hora {

struct NcclReduction {
  nccl::DataType type = nccl::DataType::kFloat32;
  nccl::RedOp op = nccl::RedOp::kSum;
};

// Returns nullopt if this NCCL version and compute capability lack the reduction, or if NCCL's
// result would differ from hora's. An average maps to a sum; the caller divides.
std::optional<NcclReduction> NcclReductionOf(DType dtype, ReduceOp op, int version,
                                             int compute_major);

// Returns the bits of a reduction's identity element, which has the type ComponentOf(dtype).
std::uint64_t NeutralBits(DType dtype, ReduceOp op);

}  // namespace hora
