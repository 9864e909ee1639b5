// The rendezvous when the launcher does not say which ranks share a host.
#include "hora/membership/bootstrap/rendezvous/rendezvous.h"

#include <gtest/gtest.h>

#include <future>
#include <memory>
#include <string>
#include <vector>

#include "membership/bootstrap_fixture.h"

namespace hora::bootstrap {
namespace {

class BootstrapRendezvousTest : public BootstrapFiles {
 protected:
  // Runs one rank per letter of `hosts`, on that host.
  std::vector<Result<Bootstrap>> RunOn(const std::string& hosts) {
    std::vector<std::future<Result<Bootstrap>>> runs;
    for (const char host : hosts) {
      const RankTopology topology{.rank = static_cast<int>(runs.size()),
                                  .size = static_cast<int>(hosts.size())};
      sides_.push_back(std::make_unique<Rendezvous>(
          RendezvousOptions{.store = OpenStore(),
                            .environment = {{"HORA_NETWORK_INTERFACES", "lo"}},
                            .launcher = "slurm",
                            .host = std::string(1, host)}));
      runs.push_back(std::async(std::launch::async, [side = sides_.back().get(), topology] {
        return side->Run(topology);
      }));
    }
    std::vector<Result<Bootstrap>> results;
    for (auto& run : runs) results.push_back(run.get());
    return results;
  }

  std::vector<std::unique_ptr<Rendezvous>> sides_;
};

TEST_F(BootstrapRendezvousTest, LocalAndCrossRanksAreFoundThroughTheStore) {
  std::vector<std::vector<int>> found;
  for (const Result<Bootstrap>& each : RunOn("aabccc")) {
    ASSERT_TRUE(each) << each.error().ToString();
    const RankTopology& own = each->topology;
    found.push_back({own.local_rank, own.local_size, own.cross_rank, own.cross_size});
  }
  const std::vector<std::vector<int>> expected{{0, 2, 0, 3}, {1, 2, 0, 2}, {0, 1, 1, 3},
                                               {0, 3, 2, 3}, {1, 3, 1, 2}, {2, 3, 0, 1}};
  EXPECT_EQ(found, expected);
}

TEST_F(BootstrapRendezvousTest, RanksThatAreNotNumberedHostByHostLearnTheirHosts) {
  std::vector<int> run_sizes;
  for (const Result<Bootstrap>& each : RunOn("abba")) {
    ASSERT_TRUE(each) << each.error().ToString();
    EXPECT_EQ(each->hosts, (std::vector{0, 1, 1, 0}));
    run_sizes.push_back(each->topology.local_size);
  }
  EXPECT_EQ(run_sizes, (std::vector{1, 2, 2, 1}));
  const RankTopology last = PlaceRank(3, {0, 1, 1, 0});
  EXPECT_EQ((std::vector{last.local_rank, last.local_size, last.cross_rank, last.cross_size}),
            (std::vector{1, 2, 0, 2}));
}

}  // namespace
}  // namespace hora::bootstrap
