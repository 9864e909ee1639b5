#include "hora/engine/rack_search.h"

#include <gtest/gtest.h>

#include <map>

#include "support/random.h"

namespace hora {
namespace rack_search_test {

using std::chrono::microseconds;
using std::chrono::milliseconds;

struct Path {
  Duration round_trip;
  Duration transfer;
};
constexpr Path kFast{microseconds(50), milliseconds(1)};

// One transfer in `noisy_one_in` takes up to 40 ms longer.
std::vector<int> Search(const std::vector<int>& racks, Path near, Path far, std::uint64_t seed = 0,
                        int noisy_one_in = 1 << 30) {
  Random random(seed);
  const auto found =
      SearchRacks(static_cast<int>(racks.size()), [&](int pivot, NearHosts candidates) {
        const auto path_to = [&](int host) { return racks[pivot] == racks[host] ? near : far; };
        const auto transfer = [&](int host) {
          const Duration noise =
              microseconds(random() % noisy_one_in == 0 ? static_cast<int>(random() % 40'000) : 0);
          return path_to(host).transfer + noise;
        };
        return FindNearHosts(candidates,
                             {[&](int host) { return path_to(host).round_trip; }, transfer});
      });
  return found.value_or(std::vector<int>());
}

TEST(RackSearch, FindsRacksBehindASlowOrALongLink) {
  for (const std::vector<int>& racks : {std::vector{0, 1, 0, 1}, {0, 0, 1, 2, 1, 0, 2, 3, 1}}) {
    EXPECT_EQ(Search(racks, kFast, {microseconds(50), milliseconds(20)}), racks);
    EXPECT_EQ(Search(racks, kFast, {milliseconds(10), milliseconds(1)}), racks);
    EXPECT_EQ(Search(racks, {milliseconds(5), {}}, {milliseconds(80), {}}), racks);
  }
}

TEST(RackSearch, IgnoresSmallDifferencesAndSingleHosts) {
  EXPECT_TRUE(Search({0, 1, 0, 1}, kFast, {microseconds(900), milliseconds(5)}).empty());
  const Path slow{milliseconds(10), milliseconds(90)};
  EXPECT_TRUE(Search({0, 0, 1, 0, 2}, kFast, slow).empty());
  EXPECT_TRUE(Search({0, 1, 2, 3}, kFast, slow).empty());
}

TEST(RackSearch, NoiseDoesNotChangeTheResult) {
  const std::vector racks{0, 1, 0, 1, 0, 1, 0, 1};
  for (std::uint64_t seed = 0; seed < 200; ++seed) {
    EXPECT_TRUE(Search(racks, kFast, kFast, seed, 3).empty()) << seed;
    EXPECT_EQ(Search(racks, kFast, {microseconds(50), milliseconds(20)}, seed, 5), racks) << seed;
  }
}

TEST(RackSearch, MeasuresFastPathsOnce) {
  int transfers = 0;
  const auto transfer = [&](int host) { return ++transfers, Duration(milliseconds(host)); };
  const auto near =
      FindNearHosts({.hosts = 0b1110}, {[](int) { return kFast.round_trip; }, transfer});
  EXPECT_EQ(near->hosts, 0b1110u);
  EXPECT_EQ(transfers, 3);
}

TEST(RackSearch, FailedMeasurementDiffersFromOneRack) {
  const auto find_near = [](int pivot, NearHosts) {
    return pivot == 0 ? std::optional(NearHosts{.hosts = 0b10}) : std::nullopt;
  };
  EXPECT_EQ(SearchRacks(4, find_near), std::nullopt);
  const auto find_all = [](int, NearHosts hosts) { return std::optional(hosts); };
  EXPECT_EQ(SearchRacks(4, find_all), std::vector<int>());
}

TEST(RackSearch, ListHasEachNameOnceAndAdmitsNewHosts) {
  EXPECT_EQ(ListOfRacks({0, 1, 0, 1, 1}, {"h1", "h2", "h3", "h4", "h2"}), "h1,h3/h2,h4/*");
  EXPECT_EQ(ListOfRacks({}, {"h1", "h2", "h3", "h4"}), "none");
}

}  // namespace rack_search_test
}  // namespace hora
