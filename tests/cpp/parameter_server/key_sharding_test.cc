#include "hora/parameter_server/key_sharding.h"

#include <gtest/gtest.h>

#include <algorithm>

namespace hora {
namespace {

constexpr std::uint64_t kKeys = 20'000;

std::vector<std::string> Names(int count) {
  std::vector<std::string> names;
  for (int i = 0; i < count; ++i) names.push_back("10.0.0.1:" + std::to_string(4000 + i));
  return names;
}

std::uint64_t KeyOf(std::uint64_t number) { return CombineHashes(HashOf("layer.weight"), number); }

TEST(KeySharding, DistributesKeysEvenly) {
  for (const int count : {1, 2, 3, 7}) {
    const KeySharding sharding(Names(count));
    std::vector<int> keys(static_cast<std::size_t>(count));
    for (std::uint64_t i = 0; i < kKeys; ++i) ++keys[sharding.ServerOf(KeyOf(i))];
    const double share = static_cast<double>(kKeys) / count;
    EXPECT_GT(*std::min_element(keys.begin(), keys.end()), 0.9 * share);
    EXPECT_LT(*std::max_element(keys.begin(), keys.end()), 1.1 * share);
  }
}

TEST(KeySharding, RemovingAServerMovesOnlyItsKeys) {
  const std::vector<std::string> all = Names(5);
  for (std::size_t gone = 0; gone < all.size(); ++gone) {
    std::vector<std::string> rest = all;
    rest.erase(rest.begin() + static_cast<std::ptrdiff_t>(gone));
    const KeySharding before(all);
    const KeySharding after(rest);
    for (std::uint64_t i = 0; i < kKeys; ++i) {
      const std::size_t server = before.ServerOf(KeyOf(i));
      const std::string& now = rest[after.ServerOf(KeyOf(i))];
      ASSERT_TRUE(server == gone || now == all[server]) << i;
    }
  }
}

}  // namespace
}  // namespace hora
