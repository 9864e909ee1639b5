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
  blocked.End(AtMs(30));
  EXPECT_TRUE(blocked.is_blocked());
  EXPECT_EQ(blocked.Total(AtMs(35)), milliseconds(25));
  blocked.End(AtMs(40));
  EXPECT_FALSE(blocked.is_blocked());
  EXPECT_EQ(blocked.Total(AtMs(100)), milliseconds(30));
}

TEST(BlockedTime, IsZeroForAReaderWithAnEarlierTime) {
  BlockedTime blocked;
  blocked.Begin(AtMs(10));
  EXPECT_EQ(blocked.Total(AtMs(9)), Duration::zero());
}

TEST(GroupAccount, ChargesWaitsToTheLastRankButNotToItself) {
  GroupAccount account(/*rank=*/0, /*size=*/4);
  account.AddCollectives(/*last=*/1, /*operations=*/1, milliseconds(2), AtMs(0));
  account.AddCollectives(/*last=*/3, /*operations=*/2, milliseconds(5), AtMs(0));
  account.AddCollectives(/*last=*/3, /*operations=*/1, milliseconds(4), AtMs(0));
  account.AddCollectives(/*last=*/0, /*operations=*/1, milliseconds(1), AtMs(0));
  account.AddCollectives(GroupAccount::kUnknownRank, /*operations=*/1, milliseconds(1), AtMs(0));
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

TEST(WaitTable, KeepsTheWaitsOfEachIntervalApart) {
  CallHistory& history = ProcessAccount::Instance().history;
  history.Start(AtMs(0), {}, {});
  GroupAccount account(/*rank=*/0, /*size=*/1000);
  for (int rank = 1; rank < 1000; ++rank) {
    account.AddCollectives(rank, /*operations=*/1, milliseconds(rank), AtMs(1));
  }
  account.AddCollectives(/*last=*/7, /*operations=*/1, milliseconds(5000), AtMs(5001));
  const std::uint64_t last = history.interval();
  EXPECT_TRUE(account.collectives().Since(last).rows.empty());
  account.AddCollectives(/*last=*/7, /*operations=*/2, milliseconds(3), AtMs(5004));

  const WaitTable::Recent present = account.collectives().Since(last);
  ASSERT_EQ(present.rows.size(), 1u);
  EXPECT_EQ(present.count, 2u);
  EXPECT_EQ(present.rows[0].longest, milliseconds(3));
  const WaitTable::Recent both = account.collectives().Since(last - 1);
  EXPECT_EQ(both.rows.size(), 32u);
  EXPECT_EQ(both.count, 1001u);
  EXPECT_EQ(both.rows[0].total, milliseconds(5010));
  const std::vector<WaitTable::Row> all = account.collectives().Rows();
  EXPECT_EQ(all.size(), 999u);
  EXPECT_EQ(all[0].count, 4u);
  EXPECT_EQ(all[0].longest, milliseconds(5000));
}

}  // namespace
}  // namespace hora
