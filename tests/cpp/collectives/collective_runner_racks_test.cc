// Tests the network algorithms on hosts in several racks.
#include <gtest/gtest.h>

#include <algorithm>
#include <vector>

#include "collectives/simulated_group.h"
#include "hora/collectives/network/call_planner.h"
#include "support/random.h"

namespace hora::simulated {
namespace {

constexpr std::size_t kLargeCount = 2 * kWideTreeBytes / 4;

// Returns racks of random sizes, whose hosts are in a random order.
std::vector<int> UnevenRacks(int hosts, int racks, Random& random) {
  std::vector<int> by_host;
  for (int host = 0; host < hosts; ++host) {
    by_host.push_back(host < racks ? host
                                   : std::min(static_cast<int>(random() % racks),
                                              static_cast<int>(random() % racks)));
  }
  std::ranges::shuffle(by_host, random);
  return by_host;
}

// Returns the most bytes on one direction of an uplink, relative to a buffer of `count` words.
double BusiestUplink(const SimulatedTraffic& traffic, std::size_t count) {
  const std::uint64_t bytes = std::max(std::ranges::max(traffic.uplink_sent_bytes),
                                       std::ranges::max(traffic.uplink_received_bytes));
  return static_cast<double>(bytes) / static_cast<double>(count * 4);
}

// Returns a size at which a call on `hosts` follows the binary tree.
std::size_t BinaryCount(int hosts) {
  return std::max(kLargeCount, static_cast<std::size_t>(hosts) * kBinaryTreeBytesPerHost / 4);
}

TEST(CollectiveRunnerRacks, EachByteCrossesAnUplinkOnceOn2To40Hosts) {
  for (int hosts = 2; hosts <= 40; ++hosts) {
    Random random(static_cast<std::uint64_t>(hosts));
    const int racks = std::min(hosts, 2 + hosts % 3);
    const std::vector<int> by_host = UnevenRacks(hosts, racks, random);
    SCOPED_TRACE(testing::PrintToString(by_host));
    HostSizes sizes = EqualHosts(hosts);
    if (hosts % 4 == 0) sizes[1] = 3;
    Group group(sizes, {.racks = by_host});
    const std::size_t count = hosts % 2 == 0 ? BinaryCount(hosts) : 20'000;
    EXPECT_NEAR(BusiestUplink(group.Check(Allreduce(group.size(), count)), count),
                2.0 * (racks - 1) / racks, 0.01);
    const int root = static_cast<int>(random() % group.size());
    EXPECT_EQ(BusiestUplink(group.Check(Broadcast(group.size(), count, root)), count), 1.0);

    // A rack receives each block of the other racks once, and sends one sum for each.
    const Counts counts(static_cast<std::size_t>(group.size()), count / sizes.size() + 1);
    const SimulatedTraffic gather = group.Check(Allgather(counts));
    const SimulatedTraffic scatter = group.Check(Reducescatter(counts));
    for (std::size_t rack = 0; std::cmp_less(rack, racks); ++rack) {
      std::uint64_t bytes = 0;
      for (std::size_t host = 0; host < sizes.size(); ++host) {
        if (std::cmp_not_equal(by_host[host], rack)) bytes += counts[0] * 4 * sizes[host];
      }
      EXPECT_EQ(gather.uplink_received_bytes[rack], bytes);
      EXPECT_EQ(scatter.uplink_sent_bytes[rack], bytes);
    }
  }
}

TEST(CollectiveRunnerRacks, TwoHalvesInHostOrderNeedNoLabels) {
  for (const int hosts : {4, 5, 8, 13, 16, 22}) {
    SCOPED_TRACE(testing::Message() << hosts << " hosts");
    std::vector<int> racks(static_cast<std::size_t>(hosts), 1);
    std::fill_n(racks.begin(), hosts / 2, 0);
    Group group(EqualHosts(hosts), {.racks = racks}, /*knows_racks=*/false);
    for (const std::size_t count : {kWideTreeBytes / 4 + 16, BinaryCount(hosts)}) {
      EXPECT_EQ(BusiestUplink(group.Check(Allreduce(hosts, count)), count), 1.0);
      EXPECT_EQ(BusiestUplink(group.Check(Broadcast(hosts, count, 1)), count), 1.0);
    }
  }
}

TEST(CollectiveRunnerRacks, LargeCallsKeepTheSlowestLinkBusy) {
  constexpr std::size_t kCount = 8 * kMiB / 4;
  constexpr double kTicksPerBuffer = kCount * 4 / 10;
  const auto time_of = [](Group& group, GroupCall call) {
    return static_cast<double>(group.Check(std::move(call)).ticks) / kTicksPerBuffer;
  };
  Group racks(EqualHosts(5),
              {.racks = {0, 1, 0, 1, 0}, .host_bytes_per_tick = 100, .uplink_bytes_per_tick = 10});
  EXPECT_LE(time_of(racks, Allreduce(5, kCount)), 1.25);
  EXPECT_LE(time_of(racks, Broadcast(5, kCount, 3)), 1.25);
  Group one_rack(EqualHosts(4), {.host_bytes_per_tick = 10});
  EXPECT_LE(time_of(one_rack, Allreduce(4, kCount)), 1.08 * 1.5);
  EXPECT_LE(time_of(one_rack, Broadcast(4, kCount, 3)), 1.08);
}

TEST(CollectiveRunnerRacks, ChainOfABroadcastEntersEachRackOnce) {
  for (const HostSizes& sizes : {EqualHosts(4), HostSizes{2, 1, 3, 1}}) {
    SimulatedNetworkOptions options = Jitter(1);
    options.racks = {1, 0, 1, 0};
    Group group(sizes, options);
    constexpr std::size_t kCount = kChainBytesPerHost;
    const SimulatedTraffic traffic = group.Check(Broadcast(group.size(), kCount, 3));
    EXPECT_EQ(traffic.uplink_sent_bytes[0] + traffic.uplink_sent_bytes[1], kCount * 4);
    EXPECT_EQ(std::ranges::max(traffic.sent_bytes), kCount * 4);
  }
}

TEST(CollectiveRunnerRacks, RanksKeepTheirNumbers) {
  SimulatedNetworkOptions options = Jitter(1);
  options.racks = {2, 0, 1, 0, 2};
  Group group({1, 2, 1, 3, 1}, options);
  for (const std::size_t count : {std::size_t{3}, std::size_t{5000}, kLargeCount}) {
    for (const int root : {0, 2, 7}) {
      group.Check(Reduce(8, count, root));
      group.Check(Broadcast(8, count, root));
      group.Check(Gather(8, count, root));
      group.Check(Scatter(8, count, root));
      group.Check(Allreduce(8, count, /*in_place=*/true, RankSet::Of(root)));
    }
    group.Check(Allgather({0, 1, count, 2, 0, 9, 5, 3}));
    group.Check(Reducescatter({0, 1, count, 2, 0, 9, 5, 3}));
  }
  group.Check(Alltoall(8, [](int from, int to) { return from * 70u + to; }));

  GroupCall call = Gather(8, 2, 0);
  call.calls[0].call.outputs[3] = {};
  group.StartOn(0, call, 100);
  group.RunUntilIdle();
  for (int rank = 1; rank < 7; ++rank) group.StartOn(rank, call, 100);
  group.RunUntilIdle();
  EXPECT_EQ(group.runner(0).AwaitedRanks(100), RankSet::Of(7));
  group.StartOn(7, call, 100);
  group.RunUntilIdle();
  EXPECT_EQ(group.finished(0).at(0).peer, 3);
}

}  // namespace
}  // namespace hora::simulated
