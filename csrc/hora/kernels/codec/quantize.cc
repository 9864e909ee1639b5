#include "hora/kernels/codec/quantize.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>

#include "hora/base/check.h"
#include "hora/kernels/codec/quantize_block.h"
#include "hora/kernels/target_clones.h"
#include "hora/tensor/half.h"

namespace hora {
namespace {

constexpr std::size_t kLargestBlock = 256;

std::size_t PayloadBytes(const QuantizedFormat& format, std::size_t elements) {
  return format.bits == 8 ? elements : (elements + 1) / 2;
}

// `known` is the block length, or 0 if unknown at compile time. A constant speeds up the loops.
template <int bits, std::size_t known>
HORA_TARGET_CLONES void QuantizeBlock(const float* __restrict from, std::byte* __restrict to,
                                      std::size_t elements) {
  if (known != 0) elements = known;
  std::uint32_t largest = 0;
  for (std::size_t i = 0; i < elements; ++i) largest = std::max(largest, MagnitudeBits(from[i]));
  const std::uint16_t scale = ScaleOf(largest, bits);
  std::memcpy(to, &scale, sizeof(scale));
  to += sizeof(scale);
  const auto value = [&](std::size_t i) {
    return static_cast<unsigned>(QuantizedValue(from[i], scale, bits));
  };
  if constexpr (bits == 8) {
    for (std::size_t i = 0; i < elements; ++i) to[i] = static_cast<std::byte>(value(i));
  } else {
    // Two separate loops, so that both are vectorized.
    std::array<std::uint8_t, kLargestBlock + 1> unpacked;  // NOLINT(*-member-init): written next
    for (std::size_t i = 0; i < elements; ++i)
      unpacked[i] = static_cast<std::uint8_t>(value(i) & 0xFu);
    unpacked[elements] = 0;
    for (std::size_t i = 0; i < (elements + 1) / 2; ++i) {
      to[i] = static_cast<std::byte>(unpacked[2 * i] | unpacked[2 * i + 1] << 4);
    }
  }
}

template <int bits, class Value>
[[gnu::always_inline]] inline void Expand(const std::byte* __restrict from, float* __restrict to,
                                          std::size_t elements, Value value) {
  const auto put = [&](std::size_t i, unsigned top) {  // with the sign in bit 7
    to[i] = value(static_cast<std::int8_t>(top) >> (8 - bits));
  };
  if constexpr (bits == 8) {
    for (std::size_t i = 0; i < elements; ++i) put(i, std::to_integer<unsigned>(from[i]));
  } else {
    std::array<std::uint8_t, kLargestBlock + 1> unpacked;  // NOLINT(*-member-init): written next
    for (std::size_t i = 0; i < (elements + 1) / 2; ++i) {
      const auto both = std::to_integer<std::uint8_t>(from[i]);
      unpacked[2 * i] = static_cast<std::uint8_t>(both << 4);
      unpacked[2 * i + 1] = both;
    }
    for (std::size_t i = 0; i < elements; ++i) put(i, unpacked[i]);
  }
}

template <int bits, std::size_t known>
HORA_TARGET_CLONES void DequantizeBlock(const std::byte* __restrict from, float* __restrict to,
                                        std::size_t elements) {
  if (known != 0) elements = known;
  std::uint16_t scale = 0;
  std::memcpy(&scale, from, sizeof(scale));
  const float factor = BFloat16ToFloat(scale);
  if (std::fabs(factor) <= kLargestFloat / 128) {  // no value can overflow
    Expand<bits>(from + sizeof(scale), to, elements,
                 [=](int unpacked) { return static_cast<float>(unpacked) * factor; });
  } else {
    Expand<bits>(from + sizeof(scale), to, elements,
                 [=](int unpacked) { return DequantizedValue(unpacked, scale); });
  }
}

struct Kernels {
  void (*quantize)(const float*, std::byte*, std::size_t);
  void (*dequantize)(const std::byte*, float*, std::size_t);
};

template <int bits, std::size_t known = 0>
constexpr Kernels kKernels{&QuantizeBlock<bits, known>, &DequantizeBlock<bits, known>};

Kernels KernelsOf(const QuantizedFormat& format, std::size_t elements) {
  Check((format.bits == 8 || format.bits == 4) && format.block > 0 && format.block % 2 == 0 &&
            format.block <= kLargestBlock,
        "a quantized block must have 8 or 4 bits and an even length of at most 256");
  // `block` is 0 if the last block is shorter than the others.
  const std::size_t block = elements % format.block == 0 ? format.block : 0;
  if (format.bits == 8) {
    return block == kInt8Blocks.block ? kKernels<8, kInt8Blocks.block> : kKernels<8>;
  }
  return block == kInt4Blocks.block ? kKernels<4, kInt4Blocks.block> : kKernels<4>;
}

}  // namespace

std::size_t QuantizedBytes(const QuantizedFormat& format, std::size_t elements) {
  const std::size_t whole = elements / format.block, rest = elements % format.block;
  const std::size_t last = rest == 0 ? 0 : sizeof(std::uint16_t) + PayloadBytes(format, rest);
  return whole * (sizeof(std::uint16_t) + PayloadBytes(format, format.block)) + last;
}

void Quantize(const QuantizedFormat& format, std::span<const float> values, std::byte* to) {
  const Kernels kernels = KernelsOf(format, values.size());
  for (std::size_t at = 0; at < values.size(); at += format.block) {
    const std::size_t count = std::min(format.block, values.size() - at);
    kernels.quantize(values.data() + at, to, count);
    to += sizeof(std::uint16_t) + PayloadBytes(format, count);
  }
}

void Dequantize(const QuantizedFormat& format, const std::byte* from, std::span<float> values) {
  const Kernels kernels = KernelsOf(format, values.size());
  for (std::size_t at = 0; at < values.size(); at += format.block) {
    const std::size_t count = std::min(format.block, values.size() - at);
    kernels.dequantize(from, values.data() + at, count);
    from += sizeof(std::uint16_t) + PayloadBytes(format, count);
  }
}

}  // namespace hora
