// Compares the result of a reduction with the reference result.
#pragma once

#include <cmath>
#include <string>
#include <vector>

#include "collectives/backend_conformance.h"
#include "kernels/reference_float8.h"

namespace hora::conformance {

template <class T>
T ValueAt(const Bytes& bytes, std::size_t index) {
  T value;
  std::memcpy(&value, bytes.data() + index * sizeof(T), sizeof(T));
  return value;
}

inline bool IsComplex(DType dtype) {
  return dtype == DType::kComplex64 || dtype == DType::kComplex128;
}

inline bool Rounds(const OpParams& params) {
  const bool adds = params.reduce_op == ReduceOp::kSum || params.reduce_op == ReduceOp::kAverage ||
                    params.reduce_op == ReduceOp::kProduct;
  return adds &&
         (IsFloatingPoint(params.dtype) || IsComplex(params.dtype) || IsFloat8(params.dtype));
}

// Converts a tensor to doubles, two per complex element.
inline std::vector<double> ToDoubles(DType dtype, const Bytes& bytes) {
  if (dtype == DType::kComplex64) dtype = DType::kFloat32;
  if (dtype == DType::kComplex128) dtype = DType::kFloat64;
  std::vector<double> numbers(bytes.size() / SizeOf(dtype));
  for (std::size_t i = 0; i < numbers.size(); ++i) {
    if (dtype == DType::kFloat64) numbers[i] = ValueAt<double>(bytes, i);
    if (dtype == DType::kFloat32) numbers[i] = ValueAt<float>(bytes, i);
    if (dtype == DType::kFloat16) numbers[i] = HalfToFloat(ValueAt<std::uint16_t>(bytes, i));
    if (dtype == DType::kBFloat16) numbers[i] = BFloat16ToFloat(ValueAt<std::uint16_t>(bytes, i));
    if (IsFloat8(dtype)) numbers[i] = Float8ToFloat(dtype, ValueAt<std::uint8_t>(bytes, i));
  }
  return numbers;
}

// Returns the machine epsilon of `dtype`.
inline double EpsilonOf(DType dtype) {
  switch (dtype) {
    case DType::kFloat64:
    case DType::kComplex128:
      return 0x1p-52;
    case DType::kFloat32:
    case DType::kComplex64:
      return 0x1p-23;
    case DType::kFloat16:
      return 0x1p-10;
    case DType::kBFloat16:
      return 0x1p-7;
    default:
      return 0.25;  // 8 bits
  }
}

// Expects bitwise equality or, if the reduction order may differ, equality within rounding error.
class ResultChecker {
 public:
  ResultChecker(const OpParams& params, const Conformance& conformance,
                const std::vector<Bytes>& operands, int divisor, const RankSet& absent = {})
      : params_(params),
        exact_(conformance.in_rank_order || !Rounds(params)),
        ranks_(static_cast<int>(operands.size())),
        expected_(Expected(params, operands, divisor, absent)) {
    if (exact_) return;
    const bool average = params.reduce_op == ReduceOp::kAverage;
    const double scale = std::abs(params.prescale * params.postscale) / (average ? divisor : 1);
    for (std::size_t rank = 0; rank < operands.size(); ++rank) {
      if (absent.Contains(static_cast<int>(rank))) continue;
      const std::vector<double> numbers = ToDoubles(params.dtype, operands[rank]);
      magnitudes_.resize(numbers.size());
      for (std::size_t i = 0; i < numbers.size(); ++i) {
        magnitudes_[i] += scale * std::abs(numbers[i]);
      }
    }
  }

  void Expect(int rank, const Bytes& result) const {
    if (exact_) {
      EXPECT_TRUE(result == expected_) << "rank " << rank << ", " << Describe();
      return;
    }
    const std::vector<double> got = ToDoubles(params_.dtype, result);
    const std::vector<double> expected = ToDoubles(params_.dtype, expected_);
    const double relative_tolerance = EpsilonOf(params_.dtype) * (ranks_ + 2);
    const bool product = params_.reduce_op == ReduceOp::kProduct;
    for (std::size_t i = 0; i < expected.size(); ++i) {
      // Skip values that overflowed a narrow dtype.
      if (!std::isfinite(expected[i]) || !std::isfinite(got[i])) continue;
      const double size = product ? std::abs(expected[i]) : magnitudes_[i];
      ASSERT_NEAR(got[i], expected[i], relative_tolerance * size + 1e-30)
          << "rank " << rank << ", number " << i << ", " << Describe();
    }
  }

 private:
  // SCOPED_TRACE does not apply to the rank threads, so failures describe the case themselves.
  std::string Describe() const {
    return std::string(ToString(params_.kind)) + " of " + std::to_string(expected_.size()) +
           " bytes of " + std::string(ToString(params_.dtype)) + ", " +
           std::string(ToString(params_.reduce_op)) + " scaled by " +
           std::to_string(params_.prescale) + " and " + std::to_string(params_.postscale);
  }

  const OpParams params_;
  const bool exact_;
  const int ranks_;
  const Bytes expected_;
  std::vector<double> magnitudes_;  // per value, the sum of the operands' absolute values
};

}  // namespace hora::conformance
