#include "hora/net/transport/stripe_budget.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <vector>

namespace hora {
namespace {

// The budget of a rank with 16 threads, each of whose peers wants 16 stripes.
class StripeBudgetTest : public ::testing::Test {
 protected:
  // Repeats a call that exchanges that many MiB with each peer. Returns the number of moves.
  int Run(int calls, const std::vector<std::size_t>& mib_by_peer) {
    stripes_.resize(std::max(stripes_.size(), mib_by_peer.size()));
    int moves = 0;
    for (int call = 0; call < calls; ++call) {
      for (int peer = 0; peer < std::ssize(mib_by_peer); ++peer) {
        budget_.AddBytes(peer, mib_by_peer[peer] << 20);
        while (mib_by_peer[peer] > 0 && stripes_[peer] < 16) {
          if (!budget_.has_room()) {
            const std::optional<int> donor = budget_.FindDonor(peer);
            if (!donor) break;
            budget_.RemoveStripe(*donor);
            --stripes_[*donor];
            ++moves;
          }
          budget_.AddStripe(peer);
          ++stripes_[peer];
        }
      }
    }
    return moves;
  }

  StripeBudget budget_{/*limit=*/84, /*half_life_bytes=*/512u << 20};
  std::vector<int> stripes_;  // by peer
};

TEST_F(StripeBudgetTest, PeersWithEqualTrafficAllGetStripesAndKeepThem) {
  const std::vector<std::size_t> alltoall(7, 8);
  const int moves = Run(1000, alltoall);
  EXPECT_GE(std::ranges::min(stripes_), 6);
  // The last two peers have found 4 and 0 free stripes. No stripe has moved twice.
  EXPECT_EQ(moves, stripes_[5] - 4 + stripes_[6]);
}

TEST_F(StripeBudgetTest, PartnersOfAnAllreduceTakeTheStripesOfEarlierPeers) {
  Run(1000, {48, 48, 48, 48, 48, 48});
  Run(20, {0, 0, 0, 0, 0, 0, 48, 24, 12});
  EXPECT_EQ(std::vector(stripes_.begin() + 6, stripes_.end()), std::vector({16, 16, 16}));
}

TEST_F(StripeBudgetTest, AlternatingCallsDoNotTradeStripes) {
  const auto step = [&] {
    return Run(1, std::vector<std::size_t>(7, 8)) + Run(1, {0, 0, 0, 12, 0, 24, 48});
  };
  for (int i = 0; i < 20; ++i) step();
  EXPECT_EQ(stripes_[6], 16);
  for (int i = 0; i < 1000; ++i) ASSERT_LE(step(), i < 100 ? 1 : 0) << i;
}

TEST_F(StripeBudgetTest, PeerWithoutTrafficFindsNoDonor) {
  Run(1, {8, 8, 8, 8, 8, 8});
  EXPECT_FALSE(budget_.has_room());
  EXPECT_FALSE(budget_.FindDonor(999));
}

}  // namespace
}  // namespace hora
