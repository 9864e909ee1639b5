// Scalar conversions between float and IEEE binary16 or bfloat16. They match the SIMD kernels, and
// are inline so that loops over them are vectorized.
//
// No conversion computes with subnormal floats, so flush-to-zero mode does not change the results.
#pragma once

#include <bit>
#include <cstdint>

namespace hora {
namespace half_detail {

inline constexpr std::uint32_t kFloatSign = 0x80000000u;
inline constexpr std::uint32_t kFloatInfinity = 0x7F800000u;
inline constexpr std::uint32_t kFloatQuietBit = 0x00400000u;
// The difference between the exponent biases of float and binary16.
inline constexpr std::uint32_t kExponentShift = (127u - 15u) << 23;

}  // namespace half_detail

constexpr float HalfToFloat(std::uint16_t half) {
  const std::uint32_t sign = (half & 0x8000u) << 16;
  const std::uint32_t magnitude = half & 0x7FFFu;
  std::uint32_t bits = (magnitude << 13) + half_detail::kExponentShift;
  if (magnitude < 0x0400u) {  // zero or subnormal: a multiple of 2^-24
    bits = std::bit_cast<std::uint32_t>(static_cast<float>(magnitude) * 0x1p-24f);
  } else if (magnitude >= 0x7C00u) {
    bits = (magnitude << 13) | half_detail::kFloatInfinity;
    if (magnitude > 0x7C00u) bits |= half_detail::kFloatQuietBit;
  }
  return std::bit_cast<float>(sign | bits);
}

// Rounds to nearest even. Overflows to infinity.
constexpr std::uint16_t FloatToHalf(float value) {
  const auto bits = std::bit_cast<std::uint32_t>(value);
  const std::uint32_t magnitude = bits & ~half_detail::kFloatSign;
  std::uint32_t half = 0;
  if (magnitude > half_detail::kFloatInfinity) {
    half = 0x7E00u | (magnitude >> 13 & 0x03FFu);
  } else if (magnitude >= 0x477FF000u) {  // 65520: half way between the largest half and 2^16
    half = 0x7C00u;
  } else if (magnitude < 0x38800000u) {
    // Below 2^-14 the result is subnormal. The ulp of a float in [0.5, 1) is 2^-24, the same as
    // that of a subnormal half, so adding 0.5 rounds at the right bit.
    const float shifted = std::bit_cast<float>(magnitude) + 0.5f;
    half = std::bit_cast<std::uint32_t>(shifted) - std::bit_cast<std::uint32_t>(0.5f);
  } else {
    const std::uint32_t odd = magnitude >> 13 & 1u;
    half = (magnitude - half_detail::kExponentShift + 0x0FFFu + odd) >> 13;
  }
  return static_cast<std::uint16_t>((bits & half_detail::kFloatSign) >> 16 | half);
}

constexpr float BFloat16ToFloat(std::uint16_t bits) {
  return std::bit_cast<float>(static_cast<std::uint32_t>(bits) << 16);
}

// Rounds to nearest even. Preserves NaN.
constexpr std::uint16_t FloatToBFloat16(float value) {
  const auto bits = std::bit_cast<std::uint32_t>(value);
  if ((bits & ~half_detail::kFloatSign) > half_detail::kFloatInfinity) {
    return static_cast<std::uint16_t>((bits | half_detail::kFloatQuietBit) >> 16);
  }
  const std::uint32_t odd = bits >> 16 & 1u;
  return static_cast<std::uint16_t>((bits + 0x7FFFu + odd) >> 16);
}

}  // namespace hora
