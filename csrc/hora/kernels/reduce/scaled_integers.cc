// Reduction of integers that are scaled or averaged.
#include <cmath>
#include <limits>
#include <type_traits>

#include "hora/base/check.h"
#include "hora/kernels/reduce/dispatch_table.h"

namespace hora {
namespace {

__extension__ using Int128 = __int128;

// Holds the sum of any number of ranks' values exactly.
template <class T>
using Wide = std::conditional_t<sizeof(T) < sizeof(std::int64_t), std::int64_t, Int128>;

// Returns x * factor, computed in fp64 and truncated. Saturates on overflow and maps NaN to 0, both
// of which are undefined in a C++ cast. If the factor is 1, x wraps around instead.
template <class T, class From>
T Scaled(From x, double factor) {
  if (factor == 1.0) return static_cast<T>(x);
  using Limits = std::numeric_limits<T>;
  // 2^digits is the first value above T's range. Unlike a 64-bit max(), it is exact as a double.
  const double end = std::ldexp(1.0, Limits::digits);
  const double product = std::trunc(static_cast<double>(x) * factor);
  if (std::isnan(product)) return 0;
  if (product >= end) return Limits::max();
  if (product <= static_cast<double>(Limits::min())) return Limits::min();
  return static_cast<T>(product);
}

// Sums are exact, so a mean is correct whenever it fits in T. Products wrap around in T.
template <class T>
Wide<T> Combined(Combine combine, Wide<T> a, T b) {
  switch (combine) {
    case Combine::kSum:
      return a + b;
    case Combine::kMin:
      return a < b ? a : b;
    case Combine::kMax:
      return a > b ? a : b;
    case Combine::kProduct:
      return static_cast<T>(static_cast<std::uint64_t>(a) * static_cast<std::uint64_t>(b));
  }
  return a;
}

template <class T>
void Run(Combine combine, const IntegerScale& scale, const ReduceCall& call) {
  for (std::size_t offset = 0; offset < call.count * sizeof(T); offset += sizeof(T)) {
    const auto operand = [&](std::size_t s) {
      T x;
      __builtin_memcpy(&x, call.sources[s] + offset, sizeof(T));
      return Scaled<T>(x, scale.prescale);
    };
    Wide<T> combined = operand(0);
    for (std::size_t s = 1; s < call.source_count; ++s) {
      combined = Combined<T>(combine, combined, operand(s));
    }
    const T result = Scaled<T>(combined / scale.divisor, scale.postscale);
    for (std::size_t d = 0; d < call.destination_count; ++d) {
      __builtin_memcpy(call.destinations[d] + offset, &result, sizeof(T));
    }
  }
}

}  // namespace

void ReduceScaledIntegers(DType dtype, Combine combine, const IntegerScale& scale,
                          const ReduceCall& call) {
  switch (dtype) {
    case DType::kUInt8:
      return Run<std::uint8_t>(combine, scale, call);
    case DType::kInt8:
      return Run<std::int8_t>(combine, scale, call);
    case DType::kUInt16:
      return Run<std::uint16_t>(combine, scale, call);
    case DType::kInt16:
      return Run<std::int16_t>(combine, scale, call);
    case DType::kUInt32:
      return Run<std::uint32_t>(combine, scale, call);
    case DType::kInt32:
      return Run<std::int32_t>(combine, scale, call);
    case DType::kUInt64:
      return Run<std::uint64_t>(combine, scale, call);
    case DType::kInt64:
      return Run<std::int64_t>(combine, scale, call);
    case DType::kFloat16:
    case DType::kBFloat16:
    case DType::kFloat32:
    case DType::kFloat64:
    case DType::kBool:
    case DType::kComplex64:
    case DType::kComplex128:
    case DType::kFloat8E4M3FN:
    case DType::kFloat8E4M3FNUZ:
    case DType::kFloat8E5M2:
    case DType::kFloat8E5M2FNUZ:
    case DType::kFloat8E8M0FNU:
    case DType::kComplex32:
      break;
  }
  Check(false, "ReduceScaledIntegers requires an integer dtype");
}

}  // namespace hora
