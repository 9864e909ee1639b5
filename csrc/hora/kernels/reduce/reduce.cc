#include "hora/kernels/reduce/reduce.h"

#include <algorithm>
#include <array>
#include <cstring>
#include <functional>

#include "hora/base/check.h"
#include "hora/kernels/cpu_features.h"
#include "hora/kernels/fp_env_guard.h"
#include "hora/kernels/reduce/dispatch_table.h"

namespace hora {
namespace {

const ReduceTable& ActiveTable() {
  switch (ActiveCpuLevel()) {
#if defined(__x86_64__)
    case CpuLevel::kAvx512:
      return Avx512ReduceTable();
    case CpuLevel::kAvx2:
      return Avx2ReduceTable();
#elif defined(__aarch64__)
    case CpuLevel::kNeon:
      return NeonReduceTable();
#endif
    default:
      return ScalarReduceTable();
  }
}

Combine CombineOf(ReduceOp op) {
  switch (op) {
    case ReduceOp::kAverage:
    case ReduceOp::kSum:
      return Combine::kSum;
    case ReduceOp::kMin:
      return Combine::kMin;
    case ReduceOp::kMax:
      return Combine::kMax;
    case ReduceOp::kProduct:
      return Combine::kProduct;
    default:
      InvariantFailed("Reduce requires an element-wise operator", std::source_location::current());
  }
}

bool IsFloat8(DType dtype) {
  return dtype >= DType::kFloat8E4M3FN && dtype <= DType::kFloat8E5M2FNUZ;
}

void Copy(const std::byte* source, std::span<std::byte* const> destinations, std::size_t bytes) {
  for (std::byte* const destination : destinations) {
    if (destination != source) std::memcpy(destination, source, bytes);
  }
}

// The result passes through a buffer, because a destination may be a source.
template <class Operator>
void ReduceBytes(std::span<const std::byte* const> sources,
                 std::span<std::byte* const> destinations, std::size_t bytes) {
  std::array<std::byte, 2048> result;
  for (std::size_t at = 0; at < bytes; at += result.size()) {
    const std::size_t count = std::min(result.size(), bytes - at);
    std::copy_n(sources[0] + at, count, result.begin());
    for (const std::byte* const source : sources.subspan(1)) {
      for (std::size_t i = 0; i < count; ++i) result[i] = Operator()(result[i], source[at + i]);
    }
    for (std::byte* const to : destinations) std::copy_n(result.begin(), count, to + at);
  }
}

}  // namespace

void Reduce(const ReduceSpec& spec, std::span<const std::byte* const> sources,
            std::span<std::byte* const> destinations, std::size_t count) {
  const bool average = spec.op == ReduceOp::kAverage;
  Check(IsReducible(spec.dtype, spec.op), "the reduction operator must support the dtype");
  Check(!sources.empty() && spec.divisor >= 1, "a reduction needs a source and a positive divisor");
  if (count == 0) return;

  if (IsBitwise(spec.op)) {
    const auto reduce = spec.op == ReduceOp::kBitwiseAnd  ? ReduceBytes<std::bit_and<>>
                        : spec.op == ReduceOp::kBitwiseOr ? ReduceBytes<std::bit_or<>>
                                                          : ReduceBytes<std::bit_xor<>>;
    return reduce(sources, destinations, count * SizeOf(spec.dtype));
  }
  const int divisor = average ? spec.divisor : 1;
  const double postscale = spec.postscale / divisor;
  // True even if postscale and divisor cancel, because an integer mean is truncated before scaling.
  const bool scaled = spec.prescale != 1.0 || spec.postscale != 1.0 || divisor != 1;
  if (sources.size() == 1 && (!scaled || spec.dtype == DType::kBool)) {
    return Copy(sources[0], destinations, count * SizeOf(spec.dtype));
  }
  const FpEnvGuard fp_env;
  const Combine combine = CombineOf(spec.op);
  const DType dtype = ComponentOf(spec.dtype);
  const ReduceCall call{.sources = sources.data(),
                        .source_count = sources.size(),
                        .destinations = destinations.data(),
                        .destination_count = destinations.size(),
                        .count = dtype == spec.dtype ? count : 2 * count,
                        .prescale = spec.prescale,
                        .postscale = postscale};
  if (IsFloat8(dtype)) return ReduceFloat8(dtype, combine, call);
  if (scaled && IsInteger(dtype)) {
    const IntegerScale scale{spec.prescale, spec.postscale, divisor};
    return ReduceScaledIntegers(dtype, combine, scale, call);
  }
  const ReduceRow& row = ActiveTable().by_dtype[static_cast<std::size_t>(dtype)];
  row.by_combine[static_cast<std::size_t>(combine)](call);
}

}  // namespace hora
