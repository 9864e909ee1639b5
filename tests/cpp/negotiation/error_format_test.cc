#include "hora/negotiation/error_format.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

TEST(ErrorFormat, TruncatesAtCharacterBoundary) {
  EXPECT_EQ(Shortened("abc", 3), "abc");
  EXPECT_EQ(Shortened("abcd", 3), "abc…");
  EXPECT_EQ(Shortened("aäb", 2), "a…") << "ä has two bytes, of which one would fit";
  EXPECT_EQ(OpText({.name = "grad.w"}), "allreduce 'grad.w'");
  EXPECT_EQ(OpText(OpKind::kAlltoall, "g", "gather(root=1)"), "gather 'g'");
}

TEST(ErrorFormat, TruncatedRankListShowsTheCount) {
  EXPECT_EQ(RanksText(RankSet::Of(1)), "rank 1");
  EXPECT_EQ(RanksText(RankSet::AllOf(3)), "ranks 0-2");
  RankSet even;
  for (int rank = 0; rank < 200; rank += 2) even.Add(rank);
  const std::string text = RanksText(even);
  EXPECT_TRUE(text.starts_with("ranks 0, 2, 4, ")) << text;
  EXPECT_TRUE(text.ends_with(", … (100 ranks)")) << text;
}

TEST(ErrorFormat, PrintsGlobalRanks) {
  const RankMap global_ranks({4, 7});
  RankSet group_ranks = RankSet::AllOf(2);
  EXPECT_EQ(RanksText(group_ranks, global_ranks), "ranks 4, 7");
  group_ranks.Add(9);  // not in the process set
  EXPECT_EQ(RanksText(group_ranks, global_ranks), "ranks 4, 7, 9");
  EXPECT_EQ(ToGlobalRank(-1, global_ranks), -1);
}

}  // namespace
}  // namespace hora
