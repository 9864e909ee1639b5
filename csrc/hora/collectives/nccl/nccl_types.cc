#include "hora/collectives/nccl/nccl_types.h"

#include <algorithm>
#include <iterator>

#include "hora/base/check.h"

namespace hora {
namespace {

constexpr int kMinFloat8Version = 22400;
constexpr int kMinFloat8ComputeMajor = 9;  // compute capability

// A dtype that NCCL reduces.
struct NcclElement {
  DType dtype;
  nccl::DataType type;
  // Bit patterns of 1 and of the highest and lowest values (infinities for floats).
  std::uint64_t one, highest, lowest;
};

constexpr NcclElement kNcclElements[] = {
    {DType::kBool, nccl::DataType::kUint8, 1, 1, 0},
    {DType::kInt8, nccl::DataType::kInt8, 1, INT8_MAX, 1ULL << 7},
    {DType::kUInt8, nccl::DataType::kUint8, 1, UINT8_MAX, 0},
    {DType::kInt32, nccl::DataType::kInt32, 1, INT32_MAX, 1ULL << 31},
    {DType::kUInt32, nccl::DataType::kUint32, 1, UINT32_MAX, 0},
    {DType::kInt64, nccl::DataType::kInt64, 1, INT64_MAX, 1ULL << 63},
    {DType::kUInt64, nccl::DataType::kUint64, 1, UINT64_MAX, 0},
    {DType::kFloat16, nccl::DataType::kFloat16, 0x3C00, 0x7C00, 0xFC00},
    {DType::kBFloat16, nccl::DataType::kBfloat16, 0x3F80, 0x7F80, 0xFF80},
    {DType::kFloat32, nccl::DataType::kFloat32, 0x3F800000, 0x7F800000, 0xFF800000},
    {DType::kFloat64, nccl::DataType::kFloat64, 0x3FFULL << 52, 0x7FFULL << 52, 0xFFFULL << 52},
    // The remaining dtypes support only sums.
    {DType::kFloat8E4M3FN, nccl::DataType::kFloat8e4m3, 0, 0, 0},
    {DType::kFloat8E5M2, nccl::DataType::kFloat8e5m2, 0, 0, 0},
};

const NcclElement* FindNcclElement(DType dtype) {
  const auto* const found =
      std::ranges::find(kNcclElements, ComponentOf(dtype), &NcclElement::dtype);
  return found == std::end(kNcclElements) ? nullptr : found;
}

// For bool, logical OR maps to max, and logical AND maps to min.
nccl::RedOp OpOf(DType dtype, ReduceOp op) {
  const bool is_bool = dtype == DType::kBool;
  switch (op) {
    case ReduceOp::kMin:
      return nccl::RedOp::kMin;
    case ReduceOp::kMax:
      return nccl::RedOp::kMax;
    case ReduceOp::kProduct:
      return is_bool ? nccl::RedOp::kMin : nccl::RedOp::kProd;
    default:
      return is_bool ? nccl::RedOp::kMax : nccl::RedOp::kSum;
  }
}

}  // namespace

std::optional<NcclReduction> NcclReductionOf(DType dtype, ReduceOp op, int version,
                                             int compute_major) {
  const NcclElement* const element = FindNcclElement(dtype);
  if (element == nullptr || !IsReducible(dtype, op)) return std::nullopt;
  const bool adds = op == ReduceOp::kSum || op == ReduceOp::kAverage;
  if (!adds && op != ReduceOp::kMin && op != ReduceOp::kMax && op != ReduceOp::kProduct) {
    return std::nullopt;
  }
  // NCCL rounds 8-bit floats at every step, and hora only once. That is tolerable only for sums.
  const bool is_float8 = dtype == DType::kFloat8E4M3FN || dtype == DType::kFloat8E5M2;
  if (is_float8 &&
      (!adds || version < kMinFloat8Version || compute_major < kMinFloat8ComputeMajor)) {
    return std::nullopt;
  }
  return NcclReduction{element->type, OpOf(dtype, op)};
}

std::uint64_t NeutralBits(DType dtype, ReduceOp op) {
  const NcclElement* const element = FindNcclElement(dtype);
  Check(element != nullptr, "NCCL supports the reduction");
  if (op == ReduceOp::kProduct) return element->one;
  if (op == ReduceOp::kMin) return element->highest;
  return op == ReduceOp::kMax ? element->lowest : 0;
}

}  // namespace hora
