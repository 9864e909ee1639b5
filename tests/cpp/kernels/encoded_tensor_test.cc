#include "hora/kernels/codec/encoded_tensor.h"

#include <gtest/gtest.h>

#include <cmath>
#include <random>
#include <vector>

#include "hora/kernels/codec/codec.h"

namespace hora {
namespace {

std::vector<Compression> EveryCodec() {
  std::vector<Compression> all;
  for (int codec = 0; codec < kCodecCount; ++codec) {
    const bool is_top = static_cast<Codec>(codec) == Codec::kTopK;
    all.push_back({.codec = static_cast<Codec>(codec), .share = is_top ? 0.1f : 0.0f});
  }
  return all;
}

std::vector<float> Numbers(std::size_t count) {
  std::mt19937 random(1);
  std::normal_distribution<float> normal;
  std::vector<float> numbers(count);
  for (float& number : numbers) number = normal(random);
  return numbers;
}

TEST(CodedVector, WhatIsLostComesLater) {
  constexpr int kSteps = 20;
  for (const Compression& how : EveryCodec()) {
    for (const std::size_t count : {std::size_t{1}, kChunkElements, 2 * kChunkElements + 77}) {
      const std::vector<float> values = Numbers(count);
      std::vector<float> lost(count), received(count), sum(count);
      std::vector<std::byte> coded(EncodedTensorBytes(how, count));
      for (int step = 0; step < kSteps; ++step) {
        EncodeTensor(how, values, lost, coded.data());
        ASSERT_TRUE(DecodeTensor(how, coded, received));
        Add(received, sum);
      }
      for (std::size_t i = 0; i < count; ++i) {
        ASSERT_NEAR(sum[i] + lost[i], kSteps * values[i], 1e-3) << ToString(how) << " " << i;
      }
    }
  }
}

TEST(CodedVector, WithoutMemoryEachIsEncodedByItself) {
  for (const Compression& how : EveryCodec()) {
    const std::vector<float> values = Numbers(kChunkElements + 3);
    std::vector<float> lost(values.size());
    std::vector<std::byte> alone(EncodedTensorBytes(how, values.size())), first = alone;
    EncodeTensor(how, values, {}, alone.data());
    EncodeTensor(how, values, lost, first.data());
    EXPECT_EQ(alone, first) << ToString(how);
  }
}

TEST(CodedVector, WhatNobodyEncodesIsRefused) {
  std::vector<float> values(kChunkElements + 3);
  for (const Compression& how : EveryCodec()) {
    const std::vector<std::byte> coded(EncodedTensorBytes(how, values.size()) + 4);
    EXPECT_FALSE(DecodeTensor(how, coded, values)) << ToString(how);
  }
  const Compression top{.codec = Codec::kTopK, .share = 0.1f};
  std::vector<std::byte> coded(EncodedTensorBytes(top, values.size()));
  EncodeTensor(top, values, {}, coded.data());
  EXPECT_TRUE(DecodeTensor(top, coded, values));
  coded.back() = std::byte{0};  // the last number has no place
  EXPECT_FALSE(DecodeTensor(top, coded, values));
}

}  // namespace
}  // namespace hora
