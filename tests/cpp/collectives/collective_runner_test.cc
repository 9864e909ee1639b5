// Tests the results of the network algorithms, and the runner's handling of errors.
#include "hora/collectives/network/collective_runner.h"

#include <gtest/gtest.h>

#include <utility>
#include <vector>

#include "collectives/simulated_group.h"
#include "hora/collectives/network/call_planner.h"
#include "support/random.h"

namespace hora::simulated {
namespace {

std::vector<HostSizes> UnevenLayouts() {
  HostSizes many = EqualHosts(19);
  many[0] = 3;
  many[7] = many[18] = 2;
  return {{5}, {2, 2}, {1, 3}, {3, 2}, {8, 8, 1}, {1, 2, 3, 4, 5}, {4, 4, 4, 4}, many};
}

// Runs every operation with about `count` words per rank in total.
void CheckAllOperations(Group& group, std::size_t count, Random& random) {
  const int size = group.size();
  const auto ranks = static_cast<std::size_t>(size);
  const auto any_rank = [&] { return static_cast<int>(random() % ranks); };
  const std::size_t block = CeilDivide(count, ranks);
  group.Check(Allreduce(size, count, /*in_place=*/random() % 4 != 0));
  group.Check(Reduce(size, count, any_rank()));
  group.Check(Broadcast(size, count, any_rank()));
  Counts counts(ranks);
  for (std::size_t& words : counts) words = random() % 4 == 0 ? 0 : random() % (2 * block + 1);
  group.Check(Allgather(counts));
  group.Check(Reducescatter(counts));
  const std::uint64_t seed = random();
  group.Check(Alltoall(size, [&](int from, int to) {
    return Mix(seed + static_cast<std::uint64_t>(from * size + to)) % (2 * block + 1);
  }));
  group.Check(Gather(size, block, any_rank()));
  group.Check(Scatter(size, block, any_rank()));
}

TEST(CollectiveRunner, ComputesAllOperationsOn1To40Hosts) {
  for (int hosts = 1; hosts <= 40; ++hosts) {
    SCOPED_TRACE(testing::Message() << hosts << " hosts");
    Group group(EqualHosts(hosts, hosts == 1 ? 2 : 1), Jitter(hosts));
    Random random(static_cast<std::uint64_t>(hosts));
    group.Check(Barrier(group.size()));
    for (const std::size_t count : {0u, 1u, 9001u}) CheckAllOperations(group, count, random);
  }
}

TEST(CollectiveRunner, ComputesAllOperationsOnUnevenLayouts) {
  int seed = 0;
  for (const HostSizes& hosts : UnevenLayouts()) {
    SCOPED_TRACE(testing::PrintToString(hosts));
    Group group(hosts, Jitter(++seed));
    Random random(static_cast<std::uint64_t>(seed));
    group.Check(Barrier(group.size()));
    for (const std::size_t count : {0u, 1u, 300u, 3073u, 70'001u}) {
      CheckAllOperations(group, count, random);
    }
    for (int root = 0; root < group.size(); ++root) {
      for (const std::size_t count : {3u, 3100u}) {
        group.Check(Broadcast(group.size(), count, root));
        group.Check(Reduce(group.size(), count, root));
      }
    }
  }
}

TEST(CollectiveRunner, ComputesAllOperationsOnBothSidesOfEachThreshold) {
  int seed = 0;
  for (const HostSizes& hosts : {EqualHosts(2), EqualHosts(3), HostSizes{2, 1, 1}, EqualHosts(9)}) {
    Group group(hosts, Jitter(++seed));
    Random random(static_cast<std::uint64_t>(seed));
    const std::uint64_t slices = hosts.size() == 2 ? 1 : static_cast<std::uint64_t>(group.size());
    std::vector<std::uint64_t> thresholds = {
        kSmallBufferBytes, kSmallLevelBytes / (hosts.size() - 1), kMinChunkMessageBytes,
        2 * slices * kMinChunkMessageBytes};
    if (slices <= 3) thresholds.push_back(kPipelineChunks * slices * kMaxChunkMessageBytes);
    if (hosts.size() == 2) thresholds.push_back(kHalvedAllreduceBytes);
    for (const std::uint64_t bytes : thresholds) {
      for (const std::size_t count : {bytes / 4 - 1, bytes / 4, bytes / 4 + 1}) {
        SCOPED_TRACE(testing::PrintToString(hosts));
        CheckAllOperations(group, count, random);
      }
    }
  }
}

TEST(CollectiveRunner, AlltoallMixesRoutedAndDirectBlocks) {
  for (const HostSizes& hosts : {HostSizes{3, 2}, EqualHosts(17)}) {
    Group group(hosts, Jitter(1));
    group.Check(Alltoall(group.size(), [](int from, int to) {
      return kMaxRoutedBlockBytes / 4 - 1 + static_cast<std::size_t>(from + 2 * to) % 3;
    }));
  }
}

TEST(CollectiveRunner, ComputesBlocksOfVeryUnevenSizes) {
  for (const HostSizes& hosts : {EqualHosts(6), HostSizes{1, 3, 2, 1, 2}, EqualHosts(21)}) {
    Group group(hosts, Jitter(1));
    for (const std::size_t large : {kMinChunkMessageBytes / 4, kMinChunkMessageBytes / 4 + 1}) {
      Counts counts(static_cast<std::size_t>(group.size()));
      counts[3] = large;
      for (const std::size_t other : {0u, 1u, 5000u}) {
        counts[0] = counts[2] = other;
        group.Check(Allgather(counts));
        group.Check(Reducescatter(counts));
      }
    }
  }
}

TEST(CollectiveRunner, AllreduceIgnoresAbsentRanks) {
  for (const HostSizes& hosts : {EqualHosts(2), EqualHosts(5), HostSizes{1, 3}, EqualHosts(18)}) {
    Group group(hosts, Jitter(1));
    const int size = group.size();
    const std::size_t gathered = kGatheredOperandsBytes / 4 / static_cast<std::size_t>(size);
    RankSet all_but_one = RankSet::AllOf(size);
    all_but_one.Remove(1);
    for (const RankSet& absent : {RankSet::Of(0), RankSet::Of(size - 1), all_but_one}) {
      for (const std::size_t count : Counts{0, 1, gathered, gathered + 1}) {
        group.Check(Allreduce(size, count, /*in_place=*/true, absent));
      }
    }
  }
}

TEST(CollectiveRunner, RunsManyCallsAtOnce) {
  for (const int seed : {2, 3}) {
    Group group({2, 1, 1}, Jitter(seed));
    std::vector<GroupCall> calls;
    for (int i = 0; i < 4; ++i) {  // together, the calls exceed the window
      calls.push_back(Allreduce(4, 1'200'000));
      calls.push_back(Barrier(4));
      calls.push_back(Broadcast(4, 200'000, i));
      calls.push_back(Reducescatter({5, 0, 70'000, 1}));
      calls.push_back(Alltoall(4, [](int from, int) { return from * 200u; }));
    }
    for (int rank = 0; rank < 4; ++rank) {  // each rank starts late
      for (std::size_t i = 0; i < calls.size(); ++i) group.StartOn(rank, calls[i], i);
      group.RunUntilIdle();
    }
    group.Finish(calls.size());
    for (const GroupCall& call : calls) EXPECT_TRUE(call.outputs == call.expected);
  }
}

TEST(CollectiveRunner, RanksThatOnlySendDoNotWaitForOthers) {
  for (const HostSizes& hosts : {EqualHosts(20), HostSizes{2, 2, 2}}) {
    const int size = HostLayout(hosts).size();
    for (const std::size_t count : {1u, 40'000u}) {
      std::vector<GroupCall> calls;
      calls.push_back(Broadcast(size, count, 3));
      calls.push_back(Scatter(size, count, 3));
      calls.push_back(Gather(size, count, 0));
      Group group(hosts);
      for (std::size_t i = 0; i < calls.size(); ++i) group.StartOn(3, calls[i], i);
      group.RunUntilIdle();
      EXPECT_EQ(group.finished(3).size(), calls.size());
    }
  }
}

// Rank 1 sends a block of `sent` words to the last rank, which expects `expected` words.
void CheckSizeMismatch(Group& group, NetworkCall::Rooted rooted, std::size_t sent,
                       std::size_t expected) {
  SCOPED_TRACE(testing::Message() << sent << " words for " << expected);
  const int last = group.size() - 1;
  GroupCall call = Alltoall(group.size(), [&](int, int) { return sent; });
  call.SetRoot(rooted, rooted == NetworkCall::Rooted::kGather ? last : 1);
  Words output(expected, kUnwritten);
  call.calls.back().call.outputs[1] = Streams(output, {expected})[0];
  group.Start(call);
  group.RunUntilIdle();
  for (int rank = 0; rank <= last; ++rank) {
    const std::vector<FinishedCall> finished = std::exchange(group.finished(rank), {});
    ASSERT_EQ(finished.size(), 1u) << "rank " << rank;
    EXPECT_EQ(finished[0].status.code(), rank == last ? StatusCode::kMismatch : StatusCode::kOk);
    if (rank != last) continue;
    EXPECT_EQ(finished[0].peer, 1);
    EXPECT_EQ(finished[0].peer_bytes, sent * 4);
  }
  EXPECT_EQ(output, Words(expected, kUnwritten));
  EXPECT_EQ(group.network().unmatched(), 0u);
}

TEST(CollectiveRunner, ReportsABlockOfTheWrongSizeOnItsReceiverOnly) {
  using enum NetworkCall::Rooted;
  for (const HostSizes& hosts : {EqualHosts(2), EqualHosts(4), HostSizes{2, 3}, EqualHosts(17)}) {
    Group group(hosts, Jitter(1));
    for (const std::size_t sent : {0u, 1u, 2u, 300u, 400u}) {
      for (const std::size_t expected : {0u, 1u, 300u}) {
        if (sent == expected) continue;
        for (const auto rooted : {kNone, kGather, kScatter}) {
          CheckSizeMismatch(group, rooted, sent, expected);
        }
      }
    }
  }
}

TEST(CollectiveRunner, RejectsInvalidBundles) {
  // An entry consists of the source, the destination, a 64-bit size and the block.
  const std::vector<Words> bundles = {
      {2, 0},                          // a truncated header
      {2, 0, 8, 0, 7},                 // a truncated block
      {3, 0, 4, 0, 7},                 // an unknown source
      {2, 3, 4, 0, 7},                 // an unknown destination
      {2, 1, 4, 0, 7},                 // another rank's block
      {2, 0, 4, 0, 7, 2, 0, 4, 0, 7},  // a repeated block
  };
  for (Words bundle : bundles) {
    Group group({2, 1});
    GroupCall call = Alltoall(3, [](int, int) { return 1; });
    group.StopRunner(2);
    group.endpoint(2).Send(0, {.operation = 1, .step = 2}, Streams(bundle, {bundle.size()})[0], 0);
    group.endpoint(2).Flush();
    group.StartOn(0, call, 1);
    group.StartOn(1, call, 1);
    group.RunUntilIdle();
    ASSERT_EQ(group.finished(0).size(), 1u) << testing::PrintToString(bundle);
    EXPECT_EQ(group.finished(0)[0].status.code(), StatusCode::kInternal);
  }
}

TEST(CollectiveRunner, CallWithAnotherSignatureNeverWritesAndCanBeRestarted) {
  int seed = 0;
  for (const HostSizes& hosts : {EqualHosts(2), EqualHosts(3), HostSizes{3, 1}, EqualHosts(19)}) {
    for (const std::size_t count : {1u, 50'000u}) {
      Group group(hosts, Jitter(++seed));
      GroupCall call = Allreduce(group.size(), count);
      const std::vector<Words> operands = call.outputs;
      call.calls[1].signature = 1;
      const std::uint64_t operation = group.Start(call);
      group.RunUntilIdle();
      EXPECT_TRUE(call.outputs == operands);
      EXPECT_TRUE(group.runner(0).AwaitedRanks(operation).Contains(1));
      GroupCall again = Allreduce(group.size(), count + 1);
      for (int rank = 0; rank < group.size(); ++rank) {
        EXPECT_TRUE(group.finished(rank).empty());
        group.runner(rank).Cancel(operation);
        again.calls[static_cast<std::size_t>(rank)].signature = 2;
        group.StartOn(rank, again, operation);
      }
      group.RunUntilIdle();
      EXPECT_TRUE(again.outputs == again.expected);
      EXPECT_TRUE(call.outputs == operands);
      for (int rank = 0; rank < group.size(); ++rank) group.endpoint(rank).Retire(operation + 1);
      group.Finish(1);
    }
  }
}

TEST(CollectiveRunner, CancelLetsTheCallsBehindItRun) {
  Group group(EqualHosts(2), Jitter(1));
  GroupCall stalled = Allreduce(2, 40 * kMiB / 4);  // its first step sends one half
  GroupCall next = Allreduce(2, 100'000);
  group.StartOn(0, stalled, 0);
  const std::uint64_t operation = group.Start(next);
  group.RunUntilIdle();
  EXPECT_TRUE(group.finished(0).empty());  // the stalled call fills the window
  EXPECT_EQ(group.runner(0).AwaitedRanks(operation), RankSet::Of(1));
  group.runner(0).Cancel(0);
  group.Wake(0);
  group.Finish(1);
  EXPECT_TRUE(next.outputs == next.expected);
}

TEST(CollectiveRunner, ReportsAFailedPeerByItsGroupRank) {
  for (const std::size_t count : {1u, 100'000u}) {
    SimulatedNetwork network(HostLayout(EqualHosts(6)), Jitter(1));
    const auto endpoint = network.transport(1).Open({});
    CollectiveRunner runner(*endpoint, {0, HostLayout(EqualHosts(3)), RankMap({1, 3, 5})});
    GroupCall call = Allreduce(3, count);
    runner.Start(call.calls[0]);
    std::vector<FinishedCall> finished;
    runner.Progress(finished);
    network.Fail(5);
    while (network.Step()) runner.Progress(finished);
    ASSERT_EQ(finished.size(), 1u);
    EXPECT_EQ(finished[0].status.code(), StatusCode::kPeerFailed);
    EXPECT_EQ(finished[0].peer, 2);
    EXPECT_EQ(network.unmatched(), 0u);  // the call's other transfers are withdrawn
  }
}

}  // namespace
}  // namespace hora::simulated
