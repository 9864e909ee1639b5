#include "hora/tensor/rank_map.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

TEST(RankMap, DefaultIsTheIdentity) {
  const RankMap map;
  EXPECT_TRUE(map.is_global());
  EXPECT_EQ(map.Of(7), 7);
  EXPECT_EQ(map.Of(RankSet::AllOf(3)).ToString(), "0-2");
  EXPECT_EQ(map.GroupRankOf(7), 7);
}

TEST(RankMap, MapsBetweenGroupAndGlobalRanks) {
  const RankMap map({1, 4, 70, 71});
  EXPECT_FALSE(map.is_global());
  EXPECT_EQ(map.Of(2), 70);
  EXPECT_EQ(map.Of(RankSet::AllOf(4)).ToString(), "1, 4, 70-71");
  EXPECT_TRUE(map.Of(RankSet()).empty());
  EXPECT_EQ(map.GroupRankOf(70), 2);
  EXPECT_EQ(map.GroupRankOf(2), -1);
  EXPECT_EQ(map.ranks(), (std::vector<int>{1, 4, 70, 71}));
}

TEST(RankMap, GlobalRanksNeedNotAscend) {
  const RankMap map({5, 2});
  EXPECT_EQ(map.Of(0), 5);
  EXPECT_EQ(map.Of(RankSet::Of(0)).ToString(), "5");
  EXPECT_EQ(map.Of(RankSet::AllOf(2)).ToString(), "2, 5");
}

}  // namespace
}  // namespace hora
