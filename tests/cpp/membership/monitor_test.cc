// The text of a rendezvous that waits. test_status_at_start.py covers each store in real jobs.
#include "hora/membership/bootstrap/rendezvous/monitor.h"

#include <gtest/gtest.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <future>
#include <list>
#include <string>
#include <vector>

#include "hora/base/format.h"
#include "hora/base/random.h"
#include "hora/membership/bootstrap/environment.h"
#include "hora/membership/bootstrap/files.h"
#include "hora/membership/bootstrap/json_object.h"
#include "hora/membership/bootstrap/rendezvous/bootstrap_store.h"
#include "hora/membership/reporting/collect.h"
#include "membership/store_job.h"

namespace hora::bootstrap {
namespace {

class RendezvousMonitorTest : public testing::Test {
 protected:
  void Add(int rank, RendezvousMonitorOptions options) {
    options.rank = rank;
    options.address = "h1:29500";
    options.identity = identity_;
    monitors_.emplace_back(std::move(options));
  }

  // Returns the report of the monitor of `rank`.
  static JsonObject Ask(int rank) {
    const std::string ending = fmt::format(".{}.{}", rank, getpid());
    std::vector<std::string> names;
    for (const std::string& line : Split(ReadProcFile("/proc/net/unix").value(), '\n')) {
      const std::size_t found = line.find("@hora-rendezvous.");
      if (found != line.npos && line.ends_with(ending)) names.push_back(line.substr(found + 1));
    }
    const auto reports = CollectReports(names, {.timeout = std::chrono::seconds(60)}).value();
    return JsonObject::Parse(reports.at(0).json).value();
  }

  static std::string TextOf(int rank) {
    std::string text;
    Ask(rank).Read("text", text);
    return text;
  }

  // Returns what `ranks` of one host log. A monitor answers only after its warning is due.
  std::string WarningsOf(const std::vector<int>& ranks, const MissingRanks& missing) {
    testing::internal::CaptureStderr();
    for (const int rank : ranks) {
      Add(rank, {.size = 8, .find_missing = [=] { return missing; }, .warn_after = {}});
      Ask(rank);
    }
    monitors_.clear();
    return testing::internal::GetCapturedStderr();
  }

  const std::string identity_ = std::to_string(SecureRandom());
  std::list<RendezvousMonitor> monitors_;
};

TEST_F(RendezvousMonitorTest, RanksOfOneHostFindTheMissingRanksWithoutAStore) {
  for (const int rank : {1, 4}) Add(rank, {.size = 5, .local_size = 5});
  const RendezvousMonitor other_job({.rank = 2, .size = 5, .address = "h1:29500"});
  EXPECT_NE(TextOf(4).find(" s for ranks 0, 2-3, which must reach h1:29500."), std::string::npos);
  monitors_.pop_front();
  EXPECT_NE(TextOf(4).find(" for ranks 0-3, "), std::string::npos);
}

TEST_F(RendezvousMonitorTest, SubgroupNamesGlobalRanks) {
  Add(0, {.size = 2, .local_size = 2, .global_ranks = RankMap({6, 3})});
  std::vector<int> missing;
  Ask(0).Read("missing", missing);
  EXPECT_EQ(missing, std::vector{3});
  EXPECT_NE(TextOf(0).find(" for rank 3, "), std::string::npos);
}

TEST_F(RendezvousMonitorTest, LongListOfRanksIsShortened) {
  RankSet odd;
  for (int rank = 1; rank < 1000; rank += 2) odd.Add(rank);
  Add(0, {.size = 1000, .find_missing = [=] { return odd; }});
  EXPECT_NE(TextOf(0).find(", ... (500 ranks), which"), std::string::npos);
  EXPECT_LT(TextOf(0).size(), 400u);
}

TEST_F(RendezvousMonitorTest, OnlyRank0WarnsIfItHasArrived) {
  const std::string output = WarningsOf({2, 0, 1}, RankSet::Of(5));
  EXPECT_TRUE(output.starts_with("hora[rank 0] warning: the rendezvous of 8 ranks")) << output;
  EXPECT_EQ(std::ranges::count(output, '\n'), 1);
  EXPECT_EQ(WarningsOf({0, 1}, RankSet()), "");
}

TEST_F(RendezvousMonitorTest, OneRankOfAHostWarnsIfRank0IsMissingOrOutOfReach) {
  const MissingRanks unreachable = Fail(Status(StatusCode::kTimeout, "no route"));
  for (const MissingRanks& missing : {MissingRanks(RankSet::Of(0)), unreachable}) {
    const std::string output = WarningsOf({2, 3, 4}, missing);
    EXPECT_TRUE(output.starts_with("hora[rank 2] warning: ")) << output;
    EXPECT_EQ(std::ranges::count(output, '\n'), 1);
    EXPECT_NE(output.find(missing ? "for rank 0, which must reach h1:29500"
                                  : "cannot reach rank 0 or its launcher at h1:29500 (no route)"),
              std::string::npos)
        << output;
  }
}

TEST_F(RendezvousMonitorTest, EndOfTheWaitCancelsTheSearchAndTheWarning) {
  std::promise<void> searches;
  const std::future<void> has_begun = searches.get_future();
  const auto search = [&]() -> MissingRanks {
    searches.set_value();
    return Fail(SleepUnlessCancelled(std::chrono::hours(1)));
  };
  testing::internal::CaptureStderr();
  Add(0, {.size = 2, .find_missing = search, .warn_after = {}});
  has_begun.wait();
  monitors_.clear();
  EXPECT_EQ(testing::internal::GetCapturedStderr(), "");
}

TEST_F(RendezvousMonitorTest, QueryOfTheStoreDoesNotDisturbTheRendezvous) {
  StoreJob job;
  const auto arrive = [&](int rank) {
    return std::async(std::launch::async, [&job, rank] {
      return job.Connect(rank)
          ->Rendezvous(rank, 3, "", Now() + std::chrono::seconds(60))
          .has_value();
    });
  };
  const auto find = [&] {
    return FindMissingAtStore(job.address().ToString(), 2, 3, SampleCredentials(),
                              SecurityMode::kTls);
  };
  std::future<bool> first = arrive(0), last = arrive(2);
  const TimePoint deadline = Now() + std::chrono::seconds(60);
  while (find().value_or(std::nullopt) != RankSet::Of(1)) ASSERT_LT(Now(), deadline);
  EXPECT_TRUE(arrive(1).get());
  EXPECT_TRUE(first.get() && last.get());
}

TEST_F(RendezvousMonitorTest, InvalidEntriesOfAListAreIgnored) {
  EXPECT_EQ(RanksMissingFrom(" 1 x -2 99999999999 4 1 3", 4), RankSet::Of({0, 2}));
}

}  // namespace
}  // namespace hora::bootstrap
