// The scalar arithmetic of quantize.h.
#pragma once

#include <bit>
#include <cstdint>
#include <limits>

#include "hora/tensor/half.h"

namespace hora {

inline constexpr std::uint16_t kQuantizedNan = 0x7FC0;  // a bfloat16 NaN
inline constexpr float kLargestFloat = std::numeric_limits<float>::max();

// Returns the bits of |x|. As integers, they sort by magnitude, with infinity and NaN last.
constexpr std::uint32_t MagnitudeBits(float x) {
  return std::bit_cast<std::uint32_t>(x) & 0x7FFFFFFFu;
}

constexpr int LargestQuantized(int bits) { return (1 << (bits - 1)) - 1; }

// Returns a block's bfloat16 scale, given the maximum of its MagnitudeBits.
constexpr std::uint16_t ScaleOf(std::uint32_t largest, int bits) {
  constexpr std::uint32_t kInfinity = 0x7F800000u;
  constexpr std::uint32_t kTooSmall = (127u - 100u) << 23;  // 2^-100
  if (largest >= kInfinity) return kQuantizedNan;
  if (largest < kTooSmall) return 0;
  return FloatToBFloat16(std::bit_cast<float>(largest) /
                         static_cast<float>(LargestQuantized(bits)));
}

// Rounds to nearest even. Returns 0 if the scale is 0 or NaN.
constexpr int QuantizedValue(float x, std::uint16_t scale, int bits) {
  if (scale == 0 || scale == kQuantizedNan) return 0;
  // The ulp of the sum is 1, so the addition rounds. The quotient is at most about 127.
  constexpr float kRoundingBias = 12582912.0f;  // 1.5 · 2^23
  const float sum = x / BFloat16ToFloat(scale) + kRoundingBias;
  const int rounded = static_cast<int>(sum - kRoundingBias);
  const int limit = LargestQuantized(bits);
  return rounded > limit ? limit : rounded < -limit ? -limit : rounded;
}

// Saturates, so that a scale that was rounded up cannot produce an infinity.
constexpr float DequantizedValue(int quantized, std::uint16_t scale) {
  if (scale == kQuantizedNan) return std::numeric_limits<float>::quiet_NaN();
  const float value = static_cast<float>(quantized) * BFloat16ToFloat(scale);
  return value > kLargestFloat ? kLargestFloat : value < -kLargestFloat ? -kLargestFloat : value;
}

}  // namespace hora
