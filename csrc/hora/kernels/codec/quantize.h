// Block-wise quantization of floats to 8-bit or 4-bit integers, for gradient compression.
#pragma once

#include <cstddef>
#include <span>

namespace hora {

// Each block of `block` elements is stored as a bfloat16 scale s, followed by one integer q of
// `bits` bits per element. 4-bit integers are packed two per byte, low half first. The last block
// may be shorter. The format is little-endian, unpadded and needs no alignment.
struct QuantizedFormat {
  int bits;
  std::size_t block;
};
inline constexpr QuantizedFormat kInt8Blocks{8, 256};
inline constexpr QuantizedFormat kInt4Blocks{4, 64};

// s = max|v| / m, rounded to bfloat16, where m is 127 or 7. q = v / s, rounded to nearest even and
// clamped to [-m, m]. Dequantization returns q * s, within s / 2 of v, and saturates at the largest
// finite float. A block of values below 2^-100 gets scale 0 and decodes as zeros. A block with an
// infinity or NaN gets scale NaN and decodes as NaNs. Results are bitwise identical on all CPUs.
std::size_t QuantizedBytes(const QuantizedFormat& format, std::size_t elements);
void Quantize(const QuantizedFormat& format, std::span<const float> values, std::byte* to);
void Dequantize(const QuantizedFormat& format, const std::byte* from, std::span<float> values);

}  // namespace hora
