#include "hora/collectives/nccl/nccl_types.h"

#include <cstring>
#include <limits>

#include "hora/base/check.h"

namespace hora {
namespace {

constexpr int kMinFloat8Version = 22400;
constexpr int kMinFloat8ComputeMajor = 9;  // compute capability

std::optional<nccl::DataType> TypeOf(DType dtype) {
  switch (dtype) {
    case DType::kInt8:
      return nccl::DataType::kInt8;
    case DType::kUInt8:
    case DType::kBool:
      return nccl::DataType::kUint8;
    case DType::kInt32:
      return nccl::DataType::kInt32;
    case DType::kUInt32:
      return nccl::DataType::kUint32;
    case DType::kInt64:
      return nccl::DataType::kInt64;
    case DType::kUInt64:
      return nccl::DataType::kUint64;
    case DType::kFloat16:
      return nccl::DataType::kFloat16;
    case DType::kBFloat16:
      return nccl::DataType::kBfloat16;
    case DType::kFloat32:
    case DType::kComplex64:
      return nccl::DataType::kFloat32;
    case DType::kFloat64:
    case DType::kComplex128:
      return nccl::DataType::kFloat64;
    case DType::kFloat8E4M3FN:
      return nccl::DataType::kFloat8e4m3;
    case DType::kFloat8E5M2:
      return nccl::DataType::kFloat8e5m2;
    default:
      return std::nullopt;
  }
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

// Bit patterns of 1 and of the highest and lowest values (infinities for floats).
struct Values {
  std::uint64_t one, highest, lowest;
};

template <class T>
Values ValuesOf() {
  using Limits = std::numeric_limits<T>;
  const auto bits = [](T value) {
    std::uint64_t all = 0;
    std::memcpy(&all, &value, sizeof(value));
    return all;
  };
  if constexpr (Limits::has_infinity) {
    return {bits(T{1}), bits(Limits::infinity()), bits(-Limits::infinity())};
  } else {
    return {bits(T{1}), bits(Limits::max()), bits(Limits::lowest())};
  }
}

Values ValuesOf(DType dtype) {
  switch (dtype) {
    case DType::kInt8:
      return ValuesOf<std::int8_t>();
    case DType::kUInt8:
      return ValuesOf<std::uint8_t>();
    case DType::kInt32:
      return ValuesOf<std::int32_t>();
    case DType::kUInt32:
      return ValuesOf<std::uint32_t>();
    case DType::kInt64:
      return ValuesOf<std::int64_t>();
    case DType::kUInt64:
      return ValuesOf<std::uint64_t>();
    case DType::kFloat16:
      return {0x3C00, 0x7C00, 0xFC00};
    case DType::kBFloat16:
      return {0x3F80, 0x7F80, 0xFF80};
    case DType::kFloat32:
      return ValuesOf<float>();
    case DType::kFloat64:
      return ValuesOf<double>();
    case DType::kBool:
      return {1, 1, 0};
    default:
      return {};  // the remaining dtypes support only sums
  }
}

}  // namespace

std::optional<NcclReduction> NcclReductionOf(DType dtype, ReduceOp op, int version,
                                             int compute_major) {
  const std::optional<nccl::DataType> type = TypeOf(dtype);
  if (!type || !IsReducible(dtype, op)) return std::nullopt;
  const bool adds = op == ReduceOp::kSum || op == ReduceOp::kAverage;
  if (!adds && op != ReduceOp::kMin && op != ReduceOp::kMax && op != ReduceOp::kProduct) {
    return std::nullopt;
  }
  // NCCL rounds 8-bit floats at every step, and hora only once. That is tolerable only for sums.
  const bool is_float8 =
      *type == nccl::DataType::kFloat8e4m3 || *type == nccl::DataType::kFloat8e5m2;
  if (is_float8 &&
      (!adds || version < kMinFloat8Version || compute_major < kMinFloat8ComputeMajor)) {
    return std::nullopt;
  }
  return NcclReduction{*type, OpOf(dtype, op)};
}

NeutralElement::NeutralElement(DType dtype, ReduceOp op) : size_(SizeOf(ComponentOf(dtype))) {
  Check(size_ <= bytes_.size(), "a reduced component has at most 8 bytes");
  const Values values = ValuesOf(ComponentOf(dtype));
  std::uint64_t bits = 0;
  if (op == ReduceOp::kProduct) bits = values.one;
  if (op == ReduceOp::kMin) bits = values.highest;
  if (op == ReduceOp::kMax) bits = values.lowest;
  std::memcpy(bytes_.data(), &bits, size_);  // all GPU hosts are little-endian
}

}  // namespace hora
