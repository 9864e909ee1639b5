// Tests the steps, connections and bytes of the network algorithms.
#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <vector>

#include "collectives/simulated_group.h"
#include "hora/base/int_math.h"

namespace hora::simulated {
namespace {

// Returns the most bytes that a host sent or received, relative to a buffer of `count` words.
double BusiestHost(const SimulatedTraffic& traffic, std::size_t count) {
  const std::uint64_t bytes =
      std::max(std::ranges::max(traffic.sent_bytes), std::ranges::max(traffic.received_bytes));
  return static_cast<double>(bytes) / static_cast<double>(count * 4);
}

Counts EqualCounts(int size, std::size_t count) {
  return Counts(static_cast<std::size_t>(size), count);
}

int MedianPeers(std::vector<int> peers) {
  std::ranges::sort(peers);
  return peers[peers.size() / 2];
}

// Checks that each small call takes one step per level. Returns the most peers of a rank.
int CheckSmallCalls(Group& group, int levels) {
  const int size = group.size();
  int peers = 0;
  const auto check = [&](GroupCall call) {
    const OpKind kind = call.calls[0].call.params.kind;
    const SimulatedTraffic traffic = group.Check(std::move(call));
    EXPECT_EQ(traffic.steps, levels) << ToString(kind);
    peers = std::max(peers, std::ranges::max(traffic.peers));
  };
  check(Barrier(size));
  check(Allreduce(size, 1));
  check(Broadcast(size, 1, size - 1));
  check(Reduce(size, 1, size / 2));
  check(Allgather(EqualCounts(size, 1)));
  check(Reducescatter(EqualCounts(size, 1)));
  check(Alltoall(size, [](int, int) { return 1; }));
  EXPECT_EQ(group.Check(Gather(size, 1, 1)).steps, 1);
  EXPECT_EQ(group.Check(Scatter(size, 1, 1)).steps, 1);
  return peers;
}

TEST(CollectiveRunnerCost, SmallCallsTakeOneStepPerLevel) {
  for (int hosts = 2; hosts <= 40; ++hosts) {
    SCOPED_TRACE(testing::Message() << hosts << " hosts");
    Group group(EqualHosts(hosts));
    EXPECT_LE(CheckSmallCalls(group, hosts <= 16 ? 1 : 2), std::min(hosts - 1, 19));
  }
  Group group(EqualHosts(4, 4));
  EXPECT_EQ(CheckSmallCalls(group, 1), 3);
}

TEST(CollectiveRunnerCost, SmallAllreduceConnectsOnlyTheFirstRankOfEachHost) {
  Group group({3, 2, 1});
  EXPECT_EQ(group.Check(Allreduce(6, 100)).peers, (std::vector{2, 0, 0, 2, 0, 2}));
}

TEST(CollectiveRunnerCostExtended, RunsOn1024Hosts) {
  Group group(EqualHosts(1024));
  EXPECT_EQ(CheckSmallCalls(group, 3), 7 + 7 + 15);
  constexpr std::size_t kCount = 16 * 1024;
  const SimulatedTraffic allreduce = group.Check(Allreduce(1024, kCount));
  EXPECT_EQ(allreduce.steps, 6);
  EXPECT_EQ(std::ranges::max(allreduce.peers), 7 + 7 + 15);
  EXPECT_EQ(BusiestHost(allreduce, kCount), 2 * 1023 / 1024.0);
  const SimulatedTraffic broadcast = group.Check(Broadcast(1024, kCount, 777));
  EXPECT_EQ(broadcast.steps, 6);
  EXPECT_LE(BusiestHost(broadcast, kCount), 1.1);
  EXPECT_EQ(group.Check(Reduce(1024, kCount, 5)).steps, 6);
}

TEST(CollectiveRunnerCost, LargeCallsUseFewPeers) {
  for (const int hosts : {4, 7, 13, 16, 25, 32}) {
    SCOPED_TRACE(testing::Message() << hosts << " hosts");
    Group group(EqualHosts(hosts));
    constexpr std::size_t kCount = kMiB / 4;
    const int halvings = std::bit_width(static_cast<unsigned>(hosts - 1));
    const bool is_even = hosts == 1 << halvings;
    const SimulatedTraffic allreduce = group.Check(Allreduce(hosts, kCount));
    EXPECT_LE(allreduce.steps, 2 * halvings - 1);
    EXPECT_LE(std::ranges::max(allreduce.peers), is_even ? halvings : 3 * halvings);
    EXPECT_LE(BusiestHost(allreduce, kCount), (is_even ? 2.0 : 2.2) * (hosts - 1) / hosts);
    const Counts counts = EqualCounts(hosts, kCount / hosts + 1);
    EXPECT_LE(BusiestHost(group.Check(Allgather(counts)), kCount), is_even ? 1.0 : 1.1);
    EXPECT_LE(BusiestHost(group.Check(Broadcast(hosts, kCount, 2)), kCount), 1.2);
  }
}

TEST(CollectiveRunnerCost, RootOfALargeBroadcastDoesNotConnectToAllHosts) {
  constexpr int kHosts = 64;
  constexpr std::size_t kCount = kHosts * 32 * kKiB / 4;
  const SimulatedTraffic broadcast = Group(EqualHosts(kHosts)).Check(Broadcast(kHosts, kCount, 2));
  EXPECT_LE(std::ranges::max(broadcast.peers), 7 + 7);
  EXPECT_LE(BusiestHost(broadcast, kCount), 1.2);
}

TEST(CollectiveRunnerCost, MediumCallsHaveOptimalTrafficOnOneLevel) {
  for (const HostSizes& sizes : {EqualHosts(3), EqualHosts(16), EqualHosts(4, 4), {8, 8, 1}}) {
    SCOPED_TRACE(testing::PrintToString(sizes));
    Group group(sizes);
    const int size = group.size();
    const auto hosts = static_cast<double>(sizes.size());
    constexpr std::size_t kCount = 60'000;
    const SimulatedTraffic allreduce = group.Check(Allreduce(size, kCount));
    EXPECT_EQ(allreduce.steps, 2);
    EXPECT_NEAR(BusiestHost(allreduce, kCount), 2 * (hosts - 1) / hosts, 0.01);
    EXPECT_GT(std::ranges::min(allreduce.peers), 0);  // every rank carries traffic
    const SimulatedTraffic reduce = group.Check(Reduce(size, kCount, 2));
    EXPECT_EQ(reduce.steps, 2);
    EXPECT_NEAR(BusiestHost(reduce, kCount), 2 * (hosts - 1) / hosts, 0.01);
    const SimulatedTraffic broadcast = group.Check(Broadcast(size, kCount, 1));
    EXPECT_EQ(broadcast.steps, 2);
    EXPECT_EQ(BusiestHost(broadcast, kCount), 1.0);
  }
}

TEST(CollectiveRunnerCost, MediumCallsHaveNearlyOptimalTrafficOnTwoLevels) {
  for (int hosts = 17; hosts <= 40; ++hosts) {
    SCOPED_TRACE(testing::Message() << hosts << " hosts");
    Group group(EqualHosts(hosts));
    constexpr std::size_t kCount = 20'000;
    const SimulatedTraffic allreduce = group.Check(Allreduce(hosts, kCount));
    EXPECT_EQ(allreduce.steps, 4);
    EXPECT_LE(BusiestHost(allreduce, kCount), 2.05);
    const SimulatedTraffic broadcast = group.Check(Broadcast(hosts, kCount, hosts / 2));
    EXPECT_LE(broadcast.steps, 4);
    EXPECT_LE(BusiestHost(broadcast, kCount), 1.35);
  }
}

TEST(CollectiveRunnerCost, TwoHostsAllreduceInOneStep) {
  for (const HostSizes& sizes : {EqualHosts(2), EqualHosts(2, 3), {4, 1}}) {
    Group group(sizes);
    for (const std::size_t count : {1u, 500'000u}) {
      const SimulatedTraffic traffic = group.Check(Allreduce(group.size(), count));
      EXPECT_EQ(traffic.steps, 1);
      EXPECT_EQ(BusiestHost(traffic, count), 1.0);
    }
  }
}

TEST(CollectiveRunnerCost, TwoHostsHalveALargeAllreduceWithoutMoreTraffic) {
  for (const HostSizes& sizes : {EqualHosts(2), EqualHosts(2, 3), {4, 1}}) {
    Group group(sizes);
    const std::size_t count = 2 * kMiB / 4;
    const SimulatedTraffic traffic = group.Check(Allreduce(group.size(), count));
    EXPECT_EQ(traffic.steps, 2);
    EXPECT_EQ(BusiestHost(traffic, count), 1.0);
  }
}

TEST(CollectiveRunnerCost, BlocksReachEachHostOnce) {
  for (const HostSizes& sizes : {EqualHosts(16), EqualHosts(4, 4), EqualHosts(48)}) {
    Group group(sizes);
    const Counts counts = EqualCounts(group.size(), 2000);
    const double optimum = 1 - 1 / static_cast<double>(sizes.size());
    EXPECT_DOUBLE_EQ(BusiestHost(group.Check(Allgather(counts)), Total(counts)), optimum);
    EXPECT_DOUBLE_EQ(BusiestHost(group.Check(Reducescatter(counts)), Total(counts)), optimum);
  }
}

TEST(CollectiveRunnerCost, OneLargeBlockDoesNotOverloadItsHost) {
  Group group(EqualHosts(16));
  Counts counts = EqualCounts(16, 10);
  counts[5] = 100'000;
  EXPECT_LE(BusiestHost(group.Check(Allgather(counts)), Total(counts)), 1.01);
  EXPECT_LE(BusiestHost(group.Check(Reducescatter(counts)), Total(counts)), 2.0);
}

TEST(CollectiveRunnerCost, AlgorithmsShareTheirPeers) {
  for (const auto& [hosts, most_peers] : {std::pair(128, 22), std::pair(127, 36)}) {
    Group group(EqualHosts(hosts));
    std::vector<GroupCall> calls;
    calls.push_back(Barrier(hosts));
    for (const std::size_t count : {1u, 10'000u}) {
      calls.push_back(Allreduce(hosts, count));
      for (const int root : {0, 37, hosts - 1}) calls.push_back(Broadcast(hosts, count, root));
    }
    for (GroupCall& call : calls) group.Start(call);
    group.Finish(calls.size());
    EXPECT_LE(MedianPeers(group.network().traffic().peers), most_peers) << hosts << " hosts";
  }
}

TEST(CollectiveRunnerCost, ChunksAndCallsShareTheirSteps) {
  Group group(EqualHosts(2));
  EXPECT_EQ(group.Check(Allreduce(2, 16 * kMiB / 4)).steps, 2);
  group.network().ResetTraffic();
  std::vector<GroupCall> calls;
  for (int i = 0; i < 100; ++i) calls.push_back(Allreduce(2, 10'000));
  for (GroupCall& call : calls) group.Start(call);
  group.Finish(calls.size());
  EXPECT_EQ(group.network().traffic().steps, 1);
}

}  // namespace
}  // namespace hora::simulated
