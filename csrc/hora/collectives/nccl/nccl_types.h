// Maps hora's dtypes and reduce ops to NCCL's.
#pragma once

#include <array>
#include <cstddef>
#include <optional>
#include <span>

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

// The identity element of a reduction, SizeOf(ComponentOf(dtype)) bytes long.
class NeutralElement {
 public:
  NeutralElement(DType dtype, ReduceOp op);
  std::span<const std::byte> bytes() const { return std::span(bytes_).first(size_); }

 private:
  std::array<std::byte, 8> bytes_{};
  std::size_t size_ = 0;
};

}  // namespace hora
