#include "hora/shm/core_spreading.h"

#include <gtest/gtest.h>
#include <sched.h>

#include <thread>

#include "hora/base/cpu_affinity.h"

namespace hora {
namespace {

// Checks the core that the calling thread records as rank 0 when rank 1 has taken its current core.
void ExpectClaim(bool is_bound) {
  const std::shared_ptr<Board> board = *Board::Create({.size = 2});
  const int taken = CurrentCore();
  cpu_set_t only;
  CPU_ZERO(&only);
  CPU_SET(taken, &only);
  ASSERT_TRUE(!is_bound || sched_setaffinity(0, sizeof(only), &only) == 0);
  const int cores = UsableCores();
  board->flags(1).claimed_core = taken + 1;
  SpreadAcrossCores(*board, 0);
  EXPECT_GT(board->flags(0).claimed_core, 0);
  EXPECT_EQ(board->flags(0).claimed_core == taken + 1, cores == 1);
  EXPECT_EQ(UsableCores(), cores);
}

TEST(CoreSpreading, MovesOffTakenCoreWithoutChangingAffinity) {
  const std::jthread rank(ExpectClaim, false);
}

TEST(CoreSpreading, PinnedThreadStays) { const std::jthread rank(ExpectClaim, true); }

TEST(CoreTable, IsTakenConsidersOnlyOtherRanksOfTheSameLane) {
  const std::shared_ptr<Board> board = *Board::Create({.size = 3});
  const CoreTable own(*board, 0, Lane::kBulk);
  EXPECT_FALSE(own.IsTaken(0));
  own.Record(4);
  CoreTable(*board, 2, Lane::kBulk).Record(0);
  CoreTable(*board, 1, Lane::kUrgent).Record(5);
  CoreTable(*board, 1).Record(6);
  EXPECT_TRUE(own.IsTaken(0));
  EXPECT_FALSE(own.IsTaken(0, 0, 2));
  for (const int core : {4, 5, 6}) EXPECT_FALSE(own.IsTaken(core)) << core;
}

}  // namespace
}  // namespace hora
