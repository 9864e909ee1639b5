#include "hora/kernels/codec/topk.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <numeric>
#include <random>
#include <vector>

#include "hora/tensor/half.h"

namespace hora {
namespace {

void ExpectMatchesSort(const std::vector<float>& values, std::size_t kept) {
  std::vector<std::size_t> order(values.size());
  std::iota(order.begin(), order.end(), 0);
  std::ranges::stable_sort(order, std::greater<>(),
                           [&](std::size_t i) { return std::fabs(values[i]); });
  std::vector<float> expected(values.size()), decoded(values.size(), -1.0f);
  for (const std::size_t i : std::span(order).first(kept)) {
    expected[i] = BFloat16ToFloat(FloatToBFloat16(values[i]));
  }
  constexpr std::byte kGuard{0xA5};
  std::vector<std::byte> encoded(TopKBytes(kept, values.size()) + 1, kGuard);
  EncodeTopK(kept, values, encoded.data());
  EXPECT_EQ(encoded.back(), kGuard);
  EXPECT_TRUE(DecodeTopK(kept, encoded.data(), decoded));
  EXPECT_EQ(decoded, expected) << kept << " of " << values.size();
}

TEST(TopK, MatchesAStableSort) {
  std::mt19937 random(1);
  std::normal_distribution<float> normal;
  for (int round = 0; round < 200; ++round) {
    std::vector<float> values(1 + random() % (kMaxTopKElements >> round % 9));
    for (float& value : values) value = round % 2 ? normal(random) : std::round(normal(random));
    ExpectMatchesSort(values, 1 + (random() % values.size() >> round % 7));
  }
}

TEST(TopK, FitsForExtremeIndexDistributions) {
  std::vector<float> values(kMaxTopKElements);
  std::iota(values.begin(), values.end(), 1.0f);
  for (const std::size_t kept : {0u, 1u, 41u, 1024u, 1025u, 2048u, 2049u, 4096u}) {
    ExpectMatchesSort(values, kept);  // after one long gap
    ExpectMatchesSort({values.rbegin(), values.rend()}, kept);
  }
}

TEST(TopK, RejectsMissingOrOutOfRangeIndices) {
  std::vector<float> values(100);
  std::vector<std::byte> encoded(TopKBytes(1, values.size()));
  EXPECT_FALSE(DecodeTopK(1, encoded.data(), values));
  encoded[2] = std::byte{35 << 2 | 0b10};  // 64 + 35
  EXPECT_TRUE(DecodeTopK(1, encoded.data(), values));
  encoded[2] = std::byte{36 << 2 | 0b10};
  EXPECT_FALSE(DecodeTopK(1, encoded.data(), values));
}

}  // namespace
}  // namespace hora
