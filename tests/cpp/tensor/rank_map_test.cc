#include "hora/tensor/rank_map.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

TEST(RankMap, TheGlobalSetNamesRanksByTheirNumber) {
  const RankMap names;
  EXPECT_TRUE(names.is_global());
  EXPECT_EQ(names.Of(7), 7);
  EXPECT_EQ(names.Of(RankSet::AllOf(3)).ToString(), "0-2");
  EXPECT_EQ(names.GroupRankOf(7), 7);
}

TEST(RankMap, ASubsetHasNamesOfItsOwn) {
  const RankMap names({1, 4, 70, 71});
  EXPECT_FALSE(names.is_global());
  EXPECT_EQ(names.Of(2), 70);
  EXPECT_EQ(names.Of(RankSet::AllOf(4)).ToString(), "1, 4, 70-71");
  EXPECT_TRUE(names.Of(RankSet()).empty());
  EXPECT_EQ(names.GroupRankOf(70), 2);
  EXPECT_EQ(names.GroupRankOf(2), -1);
  EXPECT_EQ(names.global_ranks(), (std::vector<int>{1, 4, 70, 71}));
}

// A set lists its ranks in the order of their places, whatever their numbers.
TEST(RankMap, PlacesNeedNotAscend) {
  const RankMap names({5, 2});
  EXPECT_EQ(names.Of(0), 5);
  EXPECT_EQ(names.Of(RankSet::Of(0)).ToString(), "5");
  EXPECT_EQ(names.Of(RankSet::AllOf(2)).ToString(), "2, 5");
}

}  // namespace
}  // namespace hora
