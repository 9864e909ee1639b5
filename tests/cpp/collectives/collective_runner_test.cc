// Tests the results of the network algorithms, and the runner's handling of errors.
#include "hora/collectives/network/collective_runner.h"

#include <gtest/gtest.h>

#include <cstring>
#include <vector>

#include "collectives/simulated_group.h"
#include "hora/collectives/network/call_planner.h"
#include "support/random.h"

namespace hora::simulated {
namespace {

using HostSizes = std::vector<int>;

HostSizes EqualHosts(int hosts, int ranks = 1) {
  return HostSizes(static_cast<std::size_t>(hosts), ranks);
}

std::vector<HostSizes> UnevenLayouts() {
  HostSizes many = EqualHosts(19);
  many[0] = 3;
  many[7] = many[18] = 2;
  return {{5}, {2, 2}, {1, 3}, {3, 2}, {8, 8, 1}, {1, 2, 3, 4, 5}, {4, 4, 4, 4}, many};
}

// Odd seeds make every send wait for its receive.
SimulatedNetworkOptions Jitter(int seed) {
  return {static_cast<std::uint64_t>(seed), 5000, seed % 2 == 1};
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

}  // namespace
}  // namespace hora::simulated
