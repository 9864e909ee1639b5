#include "hora/observe/time_account.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

using std::chrono::milliseconds;

TimePoint AtMs(int ms) { return TimePoint(std::chrono::hours(24 * 3000) + milliseconds(ms)); }

TEST(BlockedTime, CountsOverlappingWaitsOnce) {
  BlockedTime blocked;
  blocked.Begin(AtMs(10));
  blocked.Begin(AtMs(20));
  blocked.Add(milliseconds(3));
  blocked.End(AtMs(30));
  EXPECT_TRUE(blocked.is_blocked());
  EXPECT_EQ(blocked.Total(AtMs(35)), milliseconds(25));
  blocked.End(AtMs(40));
  EXPECT_FALSE(blocked.is_blocked());
  blocked.Add(milliseconds(2));
  EXPECT_EQ(blocked.Total(AtMs(100)), milliseconds(32));
}

TEST(BlockedTime, IsZeroForAReaderWithAnEarlierTime) {
  BlockedTime blocked;
  blocked.Begin(AtMs(10));
  EXPECT_EQ(blocked.Total(AtMs(9)), Duration::zero());
}

TEST(GroupAccount, ChargesWaitsToTheLastRankButNotToItself) {
  GroupAccount account(/*rank=*/0, /*size=*/4);
  account.AddCollectives(/*last=*/1, /*operations=*/1, milliseconds(2));
  account.AddCollectives(/*last=*/3, /*operations=*/2, milliseconds(5));
  account.AddCollectives(/*last=*/3, /*operations=*/1, milliseconds(4));
  account.AddCollectives(/*last=*/0, /*operations=*/1, milliseconds(1));
  account.AddCollectives(GroupAccount::kUnknownRank, /*operations=*/1, milliseconds(1));
  const std::vector<WaitTable::Row> rows = account.collectives().Rows();
  ASSERT_EQ(rows.size(), 3u);
  EXPECT_EQ(rows[0].rank, 3);
  EXPECT_EQ(rows[0].count, 3u);
  EXPECT_EQ(rows[0].total, milliseconds(9));
  EXPECT_EQ(rows[0].longest, milliseconds(5));
  EXPECT_EQ(rows[2].rank, 0);
  EXPECT_EQ(rows[2].total, Duration::zero());
  EXPECT_EQ(account.calls(), 6u);
  EXPECT_EQ(account.transferring(), milliseconds(2));
}

}  // namespace
}  // namespace hora
