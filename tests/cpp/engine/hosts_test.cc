// Tests that the engine gives the same results on several hosts as on one.
#include <gtest/gtest.h>

#include <atomic>
#include <filesystem>
#include <numeric>
#include <string>
#include <vector>

#include "support/rank_group.h"
#include "support/status_assertions.h"

namespace hora::testing {
namespace {

RankGroupOptions OnHosts(std::vector<int> hosts) {
  RankGroupOptions options;
  options.size = std::accumulate(hosts.begin(), hosts.end(), 0);
  options.hosts = std::move(hosts);
  options.config.stall_abort = std::chrono::seconds(30);
  return options;
}

float SumOfRanks(int size) { return static_cast<float>(size * (size + 1)) / 2; }

void ExpectAllreduce(RankContext& rank, const std::string& name, std::size_t count) {
  std::vector<float> values(count, static_cast<float>(rank.rank() + 1));
  const Status status = rank.Wait(rank.Allreduce(name, values));
  ASSERT_OK(status);
  EXPECT_EQ(values, std::vector<float>(count, SumOfRanks(rank.size()))) << name;
}

class EngineOnHosts : public ::testing::TestWithParam<std::vector<int>> {};

std::string NameOfLayout(const ::testing::TestParamInfo<std::vector<int>>& tested) {
  std::string name;
  for (const int ranks : tested.param) name += std::to_string(ranks);
  return name;
}

// CTest label: tsan-ci
INSTANTIATE_TEST_SUITE_P(Layouts, EngineOnHosts, ::testing::Values(std::vector{2, 1}),
                         NameOfLayout);
INSTANTIATE_TEST_SUITE_P(OtherLayouts, EngineOnHosts,
                         ::testing::Values(std::vector{1, 1}, std::vector{2, 2},
                                           std::vector{3, 1, 2}),
                         NameOfLayout);

// CTest label: tsan-ci
TEST_P(EngineOnHosts, ReducesSmallAndLargeTensorsRepeatedly) {
  RunRanks(OnHosts(GetParam()), [](RankContext& rank) {
    for (int round = 0; round < 3; ++round) {
      for (const std::size_t count : {1u, 14u, 1000u, 300'000u, 3'000'000u}) {
        ExpectAllreduce(rank, "sum" + std::to_string(count), count);
      }
    }
  });
}

// CTest label: tsan-ci
TEST(EngineWithThreads, ReducesLargeTensorsInFlightBetweenHosts) {
  RankGroupOptions options = OnHosts({1, 1});
  options.config.data_plane.threads = 4;
  RunRanks(options, [](RankContext& rank) {
    for (int round = 0; round < 3; ++round) {
      ExpectAllreduce(rank, "blocking", 3'000'000);
      std::vector tensors(6, std::vector<float>(600'000, static_cast<float>(rank.rank() + 1)));
      std::vector<std::shared_ptr<Handle>> handles;
      for (std::vector<float>& tensor : tensors) {
        handles.push_back(rank.Allreduce(std::to_string(handles.size()), tensor));
      }
      for (const auto& handle : handles) ASSERT_OK(rank.Wait(handle));
      EXPECT_TRUE(tensors == std::vector(6, std::vector<float>(600'000, 3)));
    }
  });
}

// CTest label: tsan-ci
TEST_P(EngineOnHosts, RunsEveryOperation) {
  RunRanks(OnHosts(GetParam()), [](RankContext& rank) {
    const int size = rank.size();
    const auto value = static_cast<float>(rank.rank());
    for (int root = 0; root < size; ++root) {
      std::vector<float> values(5000, value);
      ASSERT_OK(rank.Wait(rank.Broadcast("b" + std::to_string(root), values, root)));
      EXPECT_EQ(values, std::vector<float>(5000, static_cast<float>(root)));
    }
    std::vector<float> rows(static_cast<std::size_t>(rank.rank() + 1) * 700, value);
    const auto gathered = rank.Allgather("g", rows);
    ASSERT_OK(rank.Wait(gathered));
    std::vector<float> expected;
    for (int r = 0; r < size; ++r)
      expected.insert(expected.end(), (r + 1) * 700, static_cast<float>(r));
    EXPECT_EQ(FloatsOf(*gathered->gathered().front()), expected);

    std::vector<float> pieces(static_cast<std::size_t>(size) * 300, value);
    const auto exchanged =
        rank.Alltoall("a", pieces, std::vector<std::int64_t>(static_cast<std::size_t>(size), 300));
    ASSERT_OK(rank.Wait(exchanged));
    expected.clear();
    for (int r = 0; r < size; ++r) expected.insert(expected.end(), 300, static_cast<float>(r));
    EXPECT_EQ(FloatsOf(*exchanged->gathered().front()), expected);

    std::vector<float> operand(static_cast<std::size_t>(size) * 1000, value + 1);
    std::vector<float> share(1000);
    ASSERT_OK(rank.Wait(rank.Reducescatter("r", operand, share)));
    EXPECT_EQ(share, std::vector<float>(1000, SumOfRanks(size)));
    ASSERT_OK(rank.Wait(rank.Barrier("done")));
  });
}

// CTest label: tsan-ci
TEST_P(EngineOnHosts, ProcessSetsWorkIndependently) {
  RunRanks(OnHosts(GetParam()), [](RankContext& rank) {
    const int last = rank.size() - 1;
    const int ends = rank.AddSet({0, last});
    const int single = rank.AddSet({last});
    if (rank.rank() == 0 || rank.rank() == last) {
      RankContext in = rank.In(ends);
      for (const std::size_t count : {1u, 200'000u}) ExpectAllreduce(in, "ends", count);
    }
    if (rank.rank() == last) {
      RankContext in = rank.In(single);
      ExpectAllreduce(in, "alone", 100);
    }
    ExpectAllreduce(rank, "all", 100);
    rank.RemoveSet(ends);
    ExpectAllreduce(rank, "after", 100);
  });
}

TEST(EngineOnGloo, TlsDataPlaneLogsNoWarning) {
  RankGroupOptions options = OnHosts({2, 1});
  const auto test = std::filesystem::read_symlink("/proc/self/exe");
  options.config.network.backend = "gloo";
  options.config.network.data_plane = "tls";
  options.config.network.plugin_directory =
      test.parent_path().parent_path().parent_path() / "plugins";
  if (!std::filesystem::exists(options.config.network.plugin_directory + "/hora_gloo.so")) {
    GTEST_SKIP() << "hora was built without Gloo (Debian: libgloo-dev)";
  }
  ::testing::internal::CaptureStderr();
  RunRanks(options, [](RankContext& rank) { ExpectAllreduce(rank, "sum", 1000); });
  const std::string log = ::testing::internal::GetCapturedStderr();
  EXPECT_EQ(log, "");
}

// CTest label: tsan-ci
TEST_P(EngineOnHosts, JoinsAreAgreedByAllHosts) {
  RunRanks(OnHosts(GetParam()), [](RankContext& rank) {
    const int last = rank.size() - 1;
    if (rank.rank() != last) {
      std::vector<float> values(1000, 1.0f);
      ASSERT_OK(rank.Wait(rank.Allreduce("uneven", values)));
      EXPECT_EQ(values, std::vector<float>(1000, static_cast<float>(last)));
    }
    ASSERT_OK(rank.Wait(rank.Join()));
  });
}

// CTest label: tsan-ci
TEST_P(EngineOnHosts, AnAbortReachesEveryHostWithItsCause) {
  RunRanks(OnHosts(GetParam()), [](RankContext& rank) {
    const int last = rank.size() - 1;
    if (rank.rank() == last) {
      rank.engine().Abort(Status(StatusCode::kPeerFailed, "the last rank failed on purpose"));
    }
    std::vector<float> values(1000, 1.0f);
    const Status status = rank.Wait(rank.Allreduce("never", values));
    EXPECT_EQ(status.code(), StatusCode::kPeerFailed);
    EXPECT_NE(status.message().find("failed on purpose"), std::string::npos) << status.message();
  });
}

// CTest label: tsan-ci
TEST_P(EngineOnHosts, MismatchIsReportedOnAllHosts) {
  RunRanks(OnHosts(GetParam()), [](RankContext& rank) {
    std::vector<float> values(rank.rank() == 0 ? 10 : 11, 1.0f);
    const Status status = rank.Wait(rank.Allreduce("shapes", values));
    EXPECT_EQ(status.code(), StatusCode::kMismatch) << status.ToString();
    ExpectAllreduce(rank, "after", 10);
  });
}

}  // namespace
}  // namespace hora::testing
