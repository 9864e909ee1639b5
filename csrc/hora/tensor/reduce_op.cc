#include "hora/tensor/reduce_op.h"

#include <array>

namespace hora {

std::string_view ToString(ReduceOp op) {
  static constexpr std::array kNames = {"average", "sum",  "adasum", "min", "max",
                                        "product", "BAND", "BOR",    "BXOR"};
  const auto index = static_cast<std::size_t>(op);
  return index < kNames.size() ? kNames[index] : "unknown reduction";
}

bool IsReducible(DType dtype, ReduceOp op) {
  if (op == ReduceOp::kAdasum) return IsFloatingPoint(dtype);
  if (IsBitwise(op)) return IsReducible(dtype) && !IsFloatingPoint(dtype);
  switch (dtype) {
    case DType::kBool:
      return op != ReduceOp::kAverage;
    case DType::kComplex64:
    case DType::kComplex128:
      return op == ReduceOp::kSum || op == ReduceOp::kAverage;
    case DType::kFloat8E8M0FNU:
    case DType::kComplex32:
      return false;
    default:
      return true;
  }
}

}  // namespace hora
