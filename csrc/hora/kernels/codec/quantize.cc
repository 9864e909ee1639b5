#include "hora/kernels/codec/quantize.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>
#include <limits>

#include "hora/base/check.h"
#include "hora/kernels/codec/quantize_block.h"
#include "hora/kernels/target_clones.h"
#include "hora/tensor/half.h"

namespace hora {
namespace {

struct Float32 {
  using Stored = float;
  static constexpr float kLargest = std::numeric_limits<float>::max();
  static float Widen(Stored value) { return value; }
  static Stored Narrow(float value) { return value; }
};

struct Float16 {
  using Stored = std::uint16_t;
  static constexpr float kLargest = 65504.0f;
  static float Widen(Stored bits) { return HalfToFloat(bits); }
  static Stored Narrow(float value) { return FloatToHalf(value); }
};

struct BFloat16 {
  using Stored = std::uint16_t;
  static constexpr float kLargest = 0x1.FEp127f;
  static float Widen(Stored bits) { return BFloat16ToFloat(bits); }
  static Stored Narrow(float value) { return FloatToBFloat16(value); }
};

template <class Element>
float Load(const std::byte* from, std::size_t i) {
  typename Element::Stored stored;
  std::memcpy(&stored, from + i * sizeof(stored), sizeof(stored));
  return Element::Widen(stored);
}

constexpr std::size_t kLargestBlock = 256;

std::size_t PayloadBytes(const QuantizedFormat& format, std::size_t elements) {
  return format.bits == 8 ? elements : (elements + 1) / 2;
}

// `known` is the block length, or 0 if unknown at compile time. A constant speeds up the loops.
template <class Element, int bits, std::size_t known>
HORA_TARGET_CLONES void QuantizeBlock(const std::byte* __restrict from, std::byte* __restrict to,
                                      std::size_t elements) {
  if (known != 0) elements = known;
  std::uint32_t largest = 0;
  for (std::size_t i = 0; i < elements; ++i) {
    largest = std::max(largest, MagnitudeBits(Load<Element>(from, i)));
  }
  const std::uint16_t scale = ScaleOf(largest, bits);
  std::memcpy(to, &scale, sizeof(scale));
  to += sizeof(scale);
  const auto value = [&](std::size_t i) {
    return static_cast<unsigned>(QuantizedValue(Load<Element>(from, i), scale, bits));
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

template <class Element, int bits, class Value>
[[gnu::always_inline]] inline void Expand(const std::byte* __restrict from,
                                          std::byte* __restrict to, std::size_t elements,
                                          Value value) {
  const auto put = [&](std::size_t i, unsigned top) {  // with the sign in bit 7
    const int quantized = static_cast<std::int8_t>(top) >> (8 - bits);
    const auto result = Element::Narrow(value(quantized));
    std::memcpy(to + i * sizeof(result), &result, sizeof(result));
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

template <class Element, int bits, std::size_t known>
HORA_TARGET_CLONES void DequantizeBlock(const std::byte* __restrict from, std::byte* __restrict to,
                                        std::size_t elements) {
  if (known != 0) elements = known;
  std::uint16_t scale = 0;
  std::memcpy(&scale, from, sizeof(scale));
  const float factor = ScaleValue(scale);
  if (std::fabs(factor) <= Element::kLargest / 128) {  // no value can overflow
    Expand<Element, bits>(from + sizeof(scale), to, elements,
                          [=](int unpacked) { return static_cast<float>(unpacked) * factor; });
  } else {
    Expand<Element, bits>(from + sizeof(scale), to, elements, [=](int unpacked) {
      return DequantizedValue(unpacked, scale, Element::kLargest);
    });
  }
}

using BlockKernel = void (*)(const std::byte*, std::byte*, std::size_t);

struct Kernels {
  BlockKernel quantize;
  BlockKernel dequantize;
  std::size_t element_bytes;
};

template <class Element, int bits, std::size_t known = 0>
constexpr Kernels kKernels{&QuantizeBlock<Element, bits, known>,
                           &DequantizeBlock<Element, bits, known>,
                           sizeof(typename Element::Stored)};

template <class Element>
Kernels Of(int bits) {
  return bits == 8 ? kKernels<Element, 8> : kKernels<Element, 4>;
}

Kernels KernelsOf(const QuantizedFormat& format, DType dtype, std::size_t elements) {
  Check((format.bits == 8 || format.bits == 4) && format.block > 0 && format.block % 2 == 0 &&
            format.block <= kLargestBlock,
        "a quantized block must have 8 or 4 bits and an even length of at most 256");
  // `block` is 0 if the last block is shorter than the others.
  const std::size_t block = elements % format.block == 0 ? format.block : 0;
  switch (dtype) {
    case DType::kFloat32:
      if (format.bits == 8 && block == kInt8Blocks.block)
        return kKernels<Float32, 8, kInt8Blocks.block>;
      if (format.bits == 4 && block == kInt4Blocks.block)
        return kKernels<Float32, 4, kInt4Blocks.block>;
      return Of<Float32>(format.bits);
    case DType::kFloat16:
      return Of<Float16>(format.bits);
    case DType::kBFloat16:
      return Of<BFloat16>(format.bits);
    default:
      InvariantFailed("quantization requires float32, float16 or bfloat16",
                      std::source_location::current());
  }
}

}  // namespace

std::size_t QuantizedBytes(const QuantizedFormat& format, std::size_t elements) {
  const std::size_t whole = elements / format.block, rest = elements % format.block;
  const std::size_t last = rest == 0 ? 0 : sizeof(std::uint16_t) + PayloadBytes(format, rest);
  return whole * (sizeof(std::uint16_t) + PayloadBytes(format, format.block)) + last;
}

void Quantize(const QuantizedFormat& format, DType dtype, const std::byte* from, std::byte* to,
              std::size_t elements) {
  const Kernels kernels = KernelsOf(format, dtype, elements);
  for (std::size_t at = 0; at < elements; at += format.block) {
    const std::size_t count = std::min(format.block, elements - at);
    kernels.quantize(from + at * kernels.element_bytes, to, count);
    to += sizeof(std::uint16_t) + PayloadBytes(format, count);
  }
}

void Dequantize(const QuantizedFormat& format, DType dtype, const std::byte* from, std::byte* to,
                std::size_t elements) {
  const Kernels kernels = KernelsOf(format, dtype, elements);
  for (std::size_t at = 0; at < elements; at += format.block) {
    const std::size_t count = std::min(format.block, elements - at);
    kernels.dequantize(from, to + at * kernels.element_bytes, count);
    from += sizeof(std::uint16_t) + PayloadBytes(format, count);
  }
}

}  // namespace hora
