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

TEST(EncodedTensor, ErrorFeedbackPreservesTheSum) {
  constexpr int kSteps = 20;
  for (const Compression& compression : EveryCodec()) {
    for (const std::size_t count : {std::size_t{1}, kChunkElements, 2 * kChunkElements + 77}) {
      const std::vector<float> values = Numbers(count);
      std::vector<float> residual(count), received(count), sum(count);
      std::vector<std::byte> encoded(EncodedTensorBytes(compression, count));
      for (int step = 0; step < kSteps; ++step) {
        EncodeTensor(compression, values, residual, encoded.data());
        ASSERT_TRUE(DecodeTensor(compression, encoded, received));
        Add(received, sum);
      }
      for (std::size_t i = 0; i < count; ++i) {
        ASSERT_NEAR(sum[i] + residual[i], kSteps * values[i], 1e-3)
            << ToString(compression) << " " << i;
      }
    }
  }
}

TEST(EncodedTensor, EmptyResidualEncodesLikeAZeroResidual) {
  for (const Compression& compression : EveryCodec()) {
    const std::vector<float> values = Numbers(kChunkElements + 3);
    std::vector<float> residual(values.size());
    std::vector<std::byte> without_feedback(EncodedTensorBytes(compression, values.size())),
        first = without_feedback;
    EncodeTensor(compression, values, {}, without_feedback.data());
    EncodeTensor(compression, values, residual, first.data());
    EXPECT_EQ(without_feedback, first) << ToString(compression);
  }
}

TEST(EncodedTensor, DecodeRejectsMalformedInput) {
  std::vector<float> values(kChunkElements + 3);
  for (const Compression& compression : EveryCodec()) {
    const std::vector<std::byte> encoded(EncodedTensorBytes(compression, values.size()) + 4);
    EXPECT_FALSE(DecodeTensor(compression, encoded, values)) << ToString(compression);
  }
  const Compression top{.codec = Codec::kTopK, .share = 0.1f};
  std::vector<std::byte> encoded(EncodedTensorBytes(top, values.size()));
  EncodeTensor(top, values, {}, encoded.data());
  EXPECT_TRUE(DecodeTensor(top, encoded, values));
  encoded.back() = std::byte{0};  // erases the last index
  EXPECT_FALSE(DecodeTensor(top, encoded, values));
}

}  // namespace
}  // namespace hora
