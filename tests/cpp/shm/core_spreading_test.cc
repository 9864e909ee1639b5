#include "hora/shm/core_spreading.h"

#include <gtest/gtest.h>
#include <sched.h>

#include <thread>

#include "hora/base/cpu_affinity.h"

namespace hora {
namespace {

// What a new thread claims as rank 0, while rank 1 has the core on which it starts.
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

TEST(OwnCore, ARankLeavesTheCoreOfAnotherAndStaysUnbound) {
  const std::jthread rank(ExpectClaim, false);
}

TEST(OwnCore, WhoIsBoundStays) { const std::jthread rank(ExpectClaim, true); }

}  // namespace
}  // namespace hora
