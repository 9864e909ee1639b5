#include "hora/kernels/codec/codec.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <iterator>
#include <limits>
#include <random>
#include <vector>

namespace hora {
namespace {

using Floats = std::vector<float>;

constexpr Compression kBFloat16{.codec = Codec::kBFloat16};
constexpr Compression kFloat16{.codec = Codec::kFloat16};
constexpr Compression kInt8{.codec = Codec::kInt8};
constexpr Compression kInt4{.codec = Codec::kInt4};
constexpr Compression kOneBit{.codec = Codec::kOneBit};
constexpr Compression kTopTenth{.codec = Codec::kTopK, .share = 0.1f};
constexpr Compression kCodecs[] = {kBFloat16, kFloat16, kInt8, kInt4, kOneBit, kTopTenth};
static_assert(std::size(kCodecs) == kCodecCount - 1, "kCodecs must list every codec but kNone");

Floats Normal(std::size_t elements, unsigned seed = 7) {
  std::mt19937 random(seed);
  std::normal_distribution<float> normal;
  Floats values(elements);
  for (float& value : values) value = normal(random);
  return values;
}

// Encodes and decodes. A guard byte detects writes past the end.
Floats RoundTrip(const Compression& compression, const Floats& values) {
  constexpr std::byte kGuard{0xA5};
  const std::size_t bytes = EncodedBytes(compression, values.size());
  std::vector<std::byte> encoded(bytes + 1, kGuard);
  Encode(compression, values, encoded.data());
  EXPECT_EQ(encoded.back(), kGuard) << ToString(compression);
  Floats decoded(values.size(), -1.0f);
  Decode(compression, encoded.data(), decoded);
  return decoded;
}

double RelativeError(const Floats& wanted, const Floats& got) {
  double residual = 0, all = 0;
  for (std::size_t i = 0; i < wanted.size(); ++i) {
    residual += std::pow(wanted[i] - got[i], 2);
    all += std::pow(wanted[i], 2);
  }
  return std::sqrt(residual / all);
}

TEST(CodecTest, ErrorIsWithinTheBoundOfEachCodec) {
  const Floats values = Normal(kChunkElements);
  const auto error = [&](const Compression& compression) {
    return RelativeError(values, RoundTrip(compression, values));
  };
  EXPECT_LE(error(kBFloat16), 0.0018);
  EXPECT_LE(error(kFloat16), 0.0003);
  EXPECT_LE(error(kInt8), 0.0075);
  EXPECT_LE(error(kInt4), 0.115);
  EXPECT_LE(error(kOneBit), 0.61);  // sqrt(1 - 2/π)
  EXPECT_LE(error(kTopTenth), 0.76);
}

TEST(CodecTest, ReachesTheExpectedCompressionRatios) {
  constexpr double kFloatBits = 32.0 * kChunkElements;
  const auto ratio = [&](const Compression& compression) {
    return kFloatBits / static_cast<double>(8 * EncodedBytes(compression, kChunkElements));
  };
  EXPECT_DOUBLE_EQ(ratio(kBFloat16), 2);
  EXPECT_GT(ratio(kInt8), 3.9);
  EXPECT_GT(ratio(kInt4), 7.3);
  EXPECT_GT(ratio(kOneBit), 25);
  EXPECT_GT(ratio({.codec = Codec::kTopK, .share = 0.01f}), 129);
}

TEST(CodecTest, WorksForEveryNumberOfElements) {
  for (const std::size_t elements : {1u, 2u, 7u, 63u, 64u, 65u, 127u, 129u, 255u, 257u, 4095u}) {
    const Floats values = Normal(elements, static_cast<unsigned>(elements));
    for (const Compression& compression : kCodecs) {
      const Floats decoded = RoundTrip(compression, values);
      EXPECT_LT(RelativeError(values, decoded), 1.0) << ToString(compression) << ", " << elements;
      EXPECT_TRUE(std::ranges::all_of(decoded, [](float v) { return std::isfinite(v); }));
    }
  }
}

TEST(CodecTest, TopKKeepsTheLargestAndBreaksTiesByIndex) {
  const Compression quarter{.codec = Codec::kTopK, .share = 0.25f};
  EXPECT_EQ(RoundTrip(quarter, {1, -2, 2, 0, 2, -8, 2, 1}), (Floats{0, -2, 0, 0, 0, -8, 0, 0}));
  EXPECT_EQ(RoundTrip(quarter, Floats(8, 0.0f)), Floats(8, 0.0f));
  Floats values = Normal(kChunkElements);
  const Floats decoded = RoundTrip(kTopTenth, values);
  const auto kept = std::ranges::count_if(decoded, [](float value) { return value != 0; });
  EXPECT_EQ(kept, 410);  // a tenth, rounded up
  std::ranges::sort(values, std::greater<>(), [](float value) { return std::fabs(value); });
  for (std::size_t i = 0; i < decoded.size(); ++i) {
    if (decoded[i] == 0) continue;
    EXPECT_GE(std::fabs(decoded[i]), std::fabs(values[409]) * 0.99f);
  }
}

TEST(CodecTest, OneBitPreservesTheNormWithErrorFeedback) {
  EXPECT_EQ(RoundTrip(kOneBit, {1, -7}), (Floats{4, -4}));
  EXPECT_EQ(RoundTrip({.codec = Codec::kOneBit, .feedback = true}, {1, -7}), (Floats{5, -5}));
}

TEST(CodecTest, DetectsNonFiniteValues) {
  for (const Compression& compression : kCodecs) {
    for (const float non_finite :
         {std::numeric_limits<float>::infinity(), -std::numeric_limits<float>::infinity(),
          std::numeric_limits<float>::quiet_NaN()}) {
      Floats values = Normal(1000);
      std::vector<std::byte> encoded(EncodedBytes(compression, values.size()));
      Encode(compression, values, encoded.data());
      EXPECT_TRUE(IsFinite(compression, encoded.data(), values.size())) << ToString(compression);
      values[777] = non_finite;
      Encode(compression, values, encoded.data());
      EXPECT_FALSE(IsFinite(compression, encoded.data(), values.size())) << ToString(compression);
      Floats decoded(values.size());
      Decode(compression, encoded.data(), decoded);
      EXPECT_FALSE(std::isfinite(decoded[777])) << ToString(compression);
      EXPECT_TRUE(std::isfinite(decoded[0])) << ToString(compression);
    }
  }
}

TEST(CodecTest, ReadsAndWritesEveryCompressibleType) {
  const Floats values = {0.5f, -1.25f, 3.0f, -0.0f};
  for (const DType dtype : {DType::kFloat16, DType::kBFloat16, DType::kFloat32}) {
    std::vector<std::byte> stored(values.size() * SizeOf(dtype));
    StoreFloats(dtype, values, stored.data());
    Floats decoded(values.size());
    LoadFloats(dtype, stored.data(), 2.0f, decoded);
    EXPECT_EQ(decoded, (Floats{1.0f, -2.5f, 6.0f, -0.0f}));
  }
}

TEST(CodecTest, TinyResidualsAreFlushedToZero) {
  Floats residual(3, 1.0f);
  StoreResidual(Floats{1.5f, 0x1p-101f, -0x1p-140f}, Floats{1.0f, 0, 0}, residual);
  EXPECT_EQ(residual, (Floats{0.5f, 0, 0}));
}

}  // namespace
}  // namespace hora
