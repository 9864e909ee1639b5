#include "hora/kernels/codec/codec.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <numeric>

#include "hora/base/check.h"
#include "hora/kernels/codec/quantize.h"
#include "hora/kernels/codec/quantize_block.h"
#include "hora/kernels/codec/topk.h"
#include "hora/kernels/target_clones.h"
#include "hora/tensor/half.h"

namespace hora {
namespace {

constexpr std::size_t kSignBlock = 128;
constexpr std::uint16_t kExponentOfBFloat16 = 0x7F80;
constexpr std::uint16_t kExponentOfHalf = 0x7C00;

std::uint16_t BitsAt(const std::byte* from) {
  std::uint16_t bits = 0;
  std::memcpy(&bits, from, sizeof(bits));
  return bits;
}

void PutBits(std::uint16_t bits, std::byte* to) { std::memcpy(to, &bits, sizeof(bits)); }

// Checks `count` 16-bit floats that are `stride` bytes apart.
bool AllFinite(const std::byte* from, std::size_t count, std::size_t stride,
               std::uint16_t exponent) {
  bool finite = true;
  for (std::size_t i = 0; i < count; ++i) {
    finite = finite && (BitsAt(from + i * stride) & exponent) != exponent;
  }
  return finite;
}

bool HasFiniteScales(const QuantizedFormat& format, const std::byte* from, std::size_t elements) {
  const std::size_t blocks = (elements + format.block - 1) / format.block;
  return AllFinite(from, blocks, QuantizedBytes(format, format.block), kExponentOfBFloat16);
}

// --- kOneBit: each block stores a bfloat16 magnitude and its signs -------------------------------

std::size_t SignBytes(std::size_t elements) {
  const std::size_t rest = elements % kSignBlock;
  return elements / kSignBlock * (2 + kSignBlock / 8) + (rest == 0 ? 0 : 2 + (rest + 7) / 8);
}

HORA_TARGET_CLONES void PutSigns(std::span<const float> block, std::byte* __restrict to) {
  const float* const from = block.data();
  const std::size_t whole = block.size() / 8;
  for (std::size_t byte = 0; byte < whole; ++byte) {
    unsigned signs = 0;
    for (unsigned bit = 0; bit < 8; ++bit) {
      signs |= std::bit_cast<std::uint32_t>(from[8 * byte + bit]) >> 31 << bit;
    }
    to[byte] = static_cast<std::byte>(signs);
  }
  if (block.size() % 8 == 0) return;
  unsigned signs = 0;
  for (std::size_t i = 8 * whole; i < block.size(); ++i) {
    signs |= std::bit_cast<std::uint32_t>(from[i]) >> 31 << i % 8;
  }
  to[whole] = static_cast<std::byte>(signs);
}

// Returns the mean magnitude, which minimizes the error of one step. With error feedback, returns
// the root mean square, because the mean would shrink the block's norm and let the residual grow.
HORA_TARGET_CLONES float MagnitudeOfSigns(std::span<const float> block, bool feedback) {
  constexpr std::size_t kSums = 16;  // independent accumulators, for vectorization
  std::array<double, kSums> sums{};
  const auto term = [=](double value) { return feedback ? value * value : std::fabs(value); };
  const std::size_t whole = block.size() / kSums * kSums;
  for (std::size_t begin = 0; begin < whole; begin += kSums) {
    for (std::size_t i = 0; i < kSums; ++i) sums[i] += term(block[begin + i]);
  }
  for (const float value : block.subspan(whole)) sums[0] += term(value);
  const double mean =
      std::accumulate(sums.begin(), sums.end(), 0.0) / static_cast<double>(block.size());
  return static_cast<float>(feedback ? std::sqrt(mean) : mean);
}

void EncodeSigns(const Compression& compression, std::span<const float> values, std::byte* to) {
  for (std::size_t begin = 0; begin < values.size(); begin += kSignBlock) {
    const auto block = values.subspan(begin, std::min(kSignBlock, values.size() - begin));
    const float mean = MagnitudeOfSigns(block, compression.feedback);
    const bool is_negligible =
        std::ranges::all_of(block, [](float value) { return std::fabs(value) < 0x1p-100f; });
    PutBits(!std::isfinite(mean) ? kQuantizedNan : is_negligible ? 0 : FloatToBFloat16(mean), to);
    to += 2;
    PutSigns(block, to);
    to += (block.size() + 7) / 8;
  }
}

HORA_TARGET_CLONES void ExpandSigns(const std::byte* __restrict from, float magnitude,
                                    std::span<float> block) {
  float* __restrict const to = block.data();
  const auto bits = std::bit_cast<std::uint32_t>(magnitude);
  const auto signed_by = [&](std::size_t byte, std::size_t bit) {
    return std::bit_cast<float>(bits | std::to_integer<std::uint32_t>(from[byte]) >> bit << 31);
  };
  const std::size_t whole = block.size() / 8;
  for (std::size_t byte = 0; byte < whole; ++byte) {
    for (std::size_t bit = 0; bit < 8; ++bit) to[8 * byte + bit] = signed_by(byte, bit);
  }
  for (std::size_t i = 8 * whole; i < block.size(); ++i) to[i] = signed_by(i / 8, i % 8);
}

void DecodeSigns(const std::byte* from, std::span<float> values) {
  for (std::size_t begin = 0; begin < values.size(); begin += kSignBlock) {
    const auto block = values.subspan(begin, std::min(kSignBlock, values.size() - begin));
    const float mean = BFloat16ToFloat(BitsAt(from));
    from += 2;
    ExpandSigns(from, mean, block);
    from += (block.size() + 7) / 8;
  }
}

static_assert(kChunkElements <= kMaxTopKElements);

std::size_t TopKCount(const Compression& compression, std::size_t elements) {
  const double wanted =
      std::ceil(static_cast<double>(compression.share) * static_cast<double>(elements));
  return std::min(elements, static_cast<std::size_t>(wanted));
}

template <auto narrow>
HORA_TARGET_CLONES void EncodeEach(const float* __restrict from, std::byte* __restrict to,
                                   std::size_t count) {
  for (std::size_t i = 0; i < count; ++i) PutBits(narrow(from[i]), to + 2 * i);
}
template <auto widen>
HORA_TARGET_CLONES void DecodeEach(const std::byte* __restrict from, float* __restrict to,
                                   std::size_t count) {
  for (std::size_t i = 0; i < count; ++i) to[i] = widen(BitsAt(from + 2 * i));
}

HORA_TARGET_CLONES void Multiply(std::span<float> values, float factor) {
  for (float& value : values) value *= factor;
}

}  // namespace

std::size_t EncodedBytes(const Compression& compression, std::size_t elements) {
  switch (compression.codec) {
    case Codec::kNone:
      return 4 * elements;
    case Codec::kBFloat16:
    case Codec::kFloat16:
      return 2 * elements;
    case Codec::kInt8:
      return QuantizedBytes(kInt8Blocks, elements);
    case Codec::kInt4:
      return QuantizedBytes(kInt4Blocks, elements);
    case Codec::kOneBit:
      return SignBytes(elements);
    case Codec::kTopK:
      return TopKBytes(TopKCount(compression, elements), elements);
  }
  return 0;
}

void Encode(const Compression& compression, std::span<const float> chunk, std::byte* to) {
  Check(chunk.size() <= kChunkElements, "a chunk must not exceed kChunkElements");
  switch (compression.codec) {
    case Codec::kNone:
      return StoreFloats(DType::kFloat32, chunk, to);
    case Codec::kBFloat16:
      return EncodeEach<FloatToBFloat16>(chunk.data(), to, chunk.size());
    case Codec::kFloat16:
      return EncodeEach<FloatToHalf>(chunk.data(), to, chunk.size());
    case Codec::kInt8:
      return Quantize(kInt8Blocks, chunk, to);
    case Codec::kInt4:
      return Quantize(kInt4Blocks, chunk, to);
    case Codec::kOneBit:
      return EncodeSigns(compression, chunk, to);
    case Codec::kTopK:
      return EncodeTopK(TopKCount(compression, chunk.size()), chunk, to);
  }
}

bool Decode(const Compression& compression, const std::byte* from, std::span<float> chunk) {
  switch (compression.codec) {
    case Codec::kNone:
      LoadFloats(DType::kFloat32, from, 1.0f, chunk);
      break;
    case Codec::kBFloat16:
      LoadFloats(DType::kBFloat16, from, 1.0f, chunk);
      break;
    case Codec::kFloat16:
      LoadFloats(DType::kFloat16, from, 1.0f, chunk);
      break;
    case Codec::kInt8:
      Dequantize(kInt8Blocks, from, chunk);
      break;
    case Codec::kInt4:
      Dequantize(kInt4Blocks, from, chunk);
      break;
    case Codec::kOneBit:
      DecodeSigns(from, chunk);
      break;
    case Codec::kTopK:
      return DecodeTopK(TopKCount(compression, chunk.size()), from, chunk);
  }
  return true;
}

bool IsFinite(const Compression& compression, const std::byte* from, std::size_t elements) {
  const auto blocks = [&](std::size_t block) { return (elements + block - 1) / block; };
  switch (compression.codec) {
    case Codec::kNone:
      break;
    case Codec::kBFloat16:
      return AllFinite(from, elements, 2, kExponentOfBFloat16);
    case Codec::kFloat16:
      return AllFinite(from, elements, 2, kExponentOfHalf);
    case Codec::kInt8:
      return HasFiniteScales(kInt8Blocks, from, elements);
    case Codec::kInt4:
      return HasFiniteScales(kInt4Blocks, from, elements);
    case Codec::kOneBit:
      return AllFinite(from, blocks(kSignBlock), SignBytes(kSignBlock), kExponentOfBFloat16);
    case Codec::kTopK:
      return AllFinite(from, TopKCount(compression, elements), 2, kExponentOfBFloat16);
  }
  return true;
}

void LoadFloats(DType dtype, const std::byte* from, float factor, std::span<float> to) {
  switch (dtype) {
    case DType::kFloat32:
      std::memcpy(to.data(), from, to.size_bytes());
      break;
    case DType::kFloat16:
      DecodeEach<HalfToFloat>(from, to.data(), to.size());
      break;
    case DType::kBFloat16:
      DecodeEach<BFloat16ToFloat>(from, to.data(), to.size());
      break;
    default:
      Check(false, "LoadFloats requires a compressible dtype");
  }
  if (factor != 1.0f) Multiply(to, factor);
}

HORA_TARGET_CLONES void Add(std::span<const float> values, std::span<float> sum) {
  const float* __restrict const from = values.data();
  float* __restrict const to = sum.data();
  for (std::size_t i = 0; i < sum.size(); ++i) to[i] += from[i];
}

HORA_TARGET_CLONES void StoreResidual(std::span<const float> wanted, std::span<const float> sent,
                                      std::span<float> residual) {
  const float* const all = wanted.data();
  const float* __restrict const decoded = sent.data();
  float* const to = residual.data();  // may alias `wanted`
  for (std::size_t i = 0; i < residual.size(); ++i) {
    const float difference = all[i] - decoded[i];
    to[i] = std::fabs(difference) < 0x1p-100f ? 0.0f : difference;
  }
}

void StoreFloats(DType dtype, std::span<const float> from, std::byte* to) {
  switch (dtype) {
    case DType::kFloat32:
      std::memcpy(to, from.data(), from.size_bytes());
      return;
    case DType::kFloat16:
      return EncodeEach<FloatToHalf>(from.data(), to, from.size());
    case DType::kBFloat16:
      return EncodeEach<FloatToBFloat16>(from.data(), to, from.size());
    default:
      Check(false, "StoreFloats requires a compressible dtype");
  }
}

}  // namespace hora
