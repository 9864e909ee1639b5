// Scalar conversions between fp32 and PyTorch's four 8-bit float formats.
#pragma once

#include <array>
#include <bit>
#include <cstdint>

namespace hora {

// The bit layout and overflow behavior of a format.
struct Float8Format {
  int mantissa_bits;
  int bias;
  std::uint8_t largest;   // largest finite value
  std::uint8_t overflow;  // result for larger values
  std::uint8_t nan;       // canonical NaN
  bool signed_zero;       // if false, the bit pattern of -0 is the only NaN
};

// "fn" formats have no infinity, and "uz" formats no -0. Overflow matches PyTorch's casts.
inline constexpr Float8Format kE4M3FN{3, 7, 0x7E, 0x7E, 0x7F, true};
inline constexpr Float8Format kE4M3FNUZ{3, 8, 0x7F, 0x80, 0x80, false};
inline constexpr Float8Format kE5M2{2, 15, 0x7B, 0x7C, 0x7F, true};
inline constexpr Float8Format kE5M2FNUZ{2, 16, 0x7F, 0x80, 0x80, false};

// Returns 2^exponent, which must be a normal float.
constexpr float PowerOfTwo(int exponent) {
  return std::bit_cast<float>(static_cast<std::uint32_t>(exponent + 127) << 23);
}

constexpr float WidenFloat8(const Float8Format& format, std::uint8_t bits) {
  const std::uint32_t sign = static_cast<std::uint32_t>(bits & 0x80u) << 24;
  const std::uint32_t magnitude = bits & 0x7Fu;
  const bool infinite =
      format.overflow == format.largest + 1 && magnitude == format.overflow && format.signed_zero;
  const bool nan = format.signed_zero ? magnitude > format.largest : bits == format.nan;
  if (infinite) return std::bit_cast<float>(sign | 0x7F800000u);
  if (nan) return std::bit_cast<float>(sign | 0x7FC00000u);
  if (magnitude >> format.mantissa_bits == 0) {  // zero or subnormal
    const float value =
        static_cast<float>(magnitude) * PowerOfTwo(1 - format.bias - format.mantissa_bits);
    return std::bit_cast<float>(sign | std::bit_cast<std::uint32_t>(value));
  }
  const auto rebias = static_cast<std::uint32_t>(127 - format.bias) << 23;
  return std::bit_cast<float>(sign | ((magnitude << (23 - format.mantissa_bits)) + rebias));
}

constexpr std::array<float, 256> Float8Values(const Float8Format& format) {
  std::array<float, 256> values{};
  for (unsigned bits = 0; bits < 256; ++bits) {
    values[bits] = WidenFloat8(format, static_cast<std::uint8_t>(bits));
  }
  return values;
}

// Rounds to nearest even.
constexpr std::uint8_t NarrowToFloat8(const Float8Format& format, float value) {
  const auto bits = std::bit_cast<std::uint32_t>(value);
  const std::uint32_t magnitude = bits & 0x7FFFFFFFu;
  if (magnitude > 0x7F800000u) return format.nan;
  const int dropped = 23 - format.mantissa_bits;
  const auto rebias = static_cast<std::uint32_t>(127 - format.bias) << 23;
  std::uint32_t rounded = 0;
  if (magnitude >= rebias + (1u << 23)) {
    const std::uint32_t odd = magnitude >> dropped & 1u;
    rounded = (magnitude - rebias + (1u << (dropped - 1)) - 1u + odd) >> dropped;
  } else {
    // Subnormal: the sum has the same ulp as the result, so the addition rounds.
    const float shifter = PowerOfTwo(1 - format.bias - format.mantissa_bits + 23);
    const float sum = std::bit_cast<float>(magnitude) + shifter;
    rounded = std::bit_cast<std::uint32_t>(sum) - std::bit_cast<std::uint32_t>(shifter);
  }
  if (rounded > format.largest) {
    rounded = format.overflow;
    if (rounded == format.nan) return format.nan;
  }
  const bool drop_sign = rounded == 0 && !format.signed_zero;
  return static_cast<std::uint8_t>(rounded | (drop_sign ? 0u : bits >> 24 & 0x80u));
}

}  // namespace hora
