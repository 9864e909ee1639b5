// Reduction operators.
#pragma once

#include <cstdint>
#include <string_view>

#include "hora/tensor/dtype.h"

namespace hora {

// The values match Horovod's constants.
enum class ReduceOp : std::uint8_t {
  kAverage = 0,
  kSum = 1,
  kAdasum = 2,  // not element-wise, so not implemented in kernels/
  kMin = 3,
  kMax = 4,
  kProduct = 5,
  // Only torch.distributed has these operators.
  kBitwiseAnd = 6,
  kBitwiseOr = 7,
  kBitwiseXor = 8,
};

constexpr bool IsBitwise(ReduceOp op) { return op >= ReduceOp::kBitwiseAnd; }

std::string_view ToString(ReduceOp op);  // "average", "sum", …

// Returns whether `op` supports `dtype`. bool has no average, complex types have only sum and
// average, and Adasum needs floats of at least 16 bits. float8_e8m0fnu and complex32 cannot be
// reduced. Bitwise operators need integers or bool.
bool IsReducible(DType dtype, ReduceOp op);

}  // namespace hora
