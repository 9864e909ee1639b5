// Tests that a multi-host job stays correct and accepts its members while clients without the job
// key send invalid input to its ports. Under AddressSanitizer, this also checks that nothing beyond
// the hello of such a client is parsed.
#include <gtest/gtest.h>

#include <atomic>
#include <string>
#include <thread>
#include <vector>

#include "engine/unauthenticated_client.h"
#include "support/rank_group.h"
#include "support/status_assertions.h"

namespace hora::testing {
namespace {

constexpr int kRanks = 4;

// The parameter is the value of HORA_DATA_PLANE.
class UnauthenticatedPeers : public ::testing::TestWithParam<const char*> {
 protected:
  static RankGroupOptions Job() {
    RankGroupOptions options;
    options.size = kRanks;
    options.hosts = {2, 2};
    options.config.network.data_plane = GetParam();
    options.config.network.heartbeat = std::chrono::seconds(20);  // sanitizers on a busy machine
    return options;
  }
};

INSTANTIATE_TEST_SUITE_P(Planes, UnauthenticatedPeers, ::testing::Values("tls"),
                         [](const auto& data) { return std::string(data.param); });
INSTANTIATE_TEST_SUITE_P(PlanesExtended, UnauthenticatedPeers, ::testing::Values("auth"),
                         [](const auto& data) { return std::string(data.param); });

// Sums of small integers are exact in any order.
void ExpectExactSums(RankContext& rank, int step) {
  for (const std::size_t count : {1u, 1000u, 200'000u}) {
    std::vector<float> values(count);
    std::vector<float> expected(count);
    for (std::size_t i = 0; i < count; ++i) {
      const auto base = static_cast<float>((i * 7 + static_cast<std::size_t>(step) * 13) % 1000);
      values[i] = base * static_cast<float>(rank.rank() + 1);
      expected[i] = base * (kRanks * (kRanks + 1) / 2);
    }
    const Status status = rank.Wait(rank.Allreduce("sum" + std::to_string(count), values));
    ASSERT_OK(status);
    ASSERT_EQ(values, expected) << "step " << step;
  }
}

// The members of a new set must connect while the unauthenticated clients do.
void ExpectNewSetWorks(RankContext& rank) {
  const int ends = rank.AddSet({0, kRanks - 1});
  if (rank.rank() == 0 || rank.rank() == kRanks - 1) {
    RankContext in = rank.In(ends);
    std::vector<float> ones(9, 1.0f);
    ASSERT_OK(in.Wait(in.Allreduce("ends", ones)));
    ASSERT_EQ(ones, std::vector<float>(9, 2.0f));
  }
  rank.RemoveSet(ends);
}

// Runs steps until all ranks have seen `done`, and returns the number of steps.
int Train(RankContext& rank, const std::atomic<bool>& done) {
  for (int step = 0;; ++step) {
    ExpectExactSums(rank, step);
    if (step % 4 == 0 && !::testing::Test::HasFatalFailure()) ExpectNewSetWorks(rank);
    if (::testing::Test::HasFatalFailure()) return step;
    std::vector<float> stop(1, done ? 1.0f : 0.0f);
    if (!rank.Wait(rank.Allreduce("stop", stop, ReduceOp::kMax)).ok() || stop[0] != 0) return step;
  }
}

void ProbeAllListeners() {
  const std::vector<SocketAddress> targets = Listeners();
  EXPECT_EQ(targets.size(), 1u + kRanks);  // the store's, and each rank's
  std::vector<Bytes> recorded;
  for (const SocketAddress& target : targets) {
    recorded.push_back(RecordHandshake(target, {.job_id = "test"}, SecurityMode::kTls));
  }
  std::size_t connections = 0;
  for (const SocketAddress& target : targets) {
    UnauthenticatedClient client(target, {recorded.front(), recorded.back()});
    client.SendAllInvalidInputs();
    client.ExpectSlowConnectionsClosed();
    connections += client.connections();
  }
  EXPECT_GT(connections, 50u * targets.size());
}

TEST_P(UnauthenticatedPeers, DoNotAffectTheJob) {
  std::atomic<bool> done{false};
  std::jthread prober;
  RunRanks(Job(), [&](RankContext& rank) {
    // All ranks are connected once any of them gets here.
    if (rank.rank() == 0) {
      prober = std::jthread([&] {
        ProbeAllListeners();
        done = true;
      });
    }
    EXPECT_GT(Train(rank, done), 0);
  });
  prober.join();
}

}  // namespace
}  // namespace hora::testing
