#include "hora/engine/set_watcher.h"

#include <gtest/gtest.h>

#include <filesystem>
#include <iterator>
#include <vector>

#include "support/rank_group.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using testing::RankContext;
using testing::RankGroupOptions;
using testing::RunRanks;

Engine::Owner DeriveFrom(const Engine& parent, std::uint64_t key, const std::vector<int>& ranks,
                         Duration timeout = std::chrono::seconds(60)) {
  Config config;
  config.stall_abort = timeout;
  config.group.global_ranks = ranks;
  return parent.Derive(key, ranks, config).value();
}

Result<float> SumOfOnesIn(Engine& engine) {
  RankContext member(engine, engine.Find(0).value());
  std::vector<float> values(10, 1.0f);
  if (Status status = member.Wait(member.Allreduce("x", values)); !status.ok()) return Fail(status);
  return values.front();
}

TEST(SetWatcher, UnusedSetsAndDerivedEnginesHaveNoThreadAndNoDescriptor) {
  RunRanks(3, [](RankContext& self) {
    const auto usage = [&] {
      EXPECT_OK(self.Wait(self.Barrier("before")));
      std::ptrdiff_t entries = 0;
      for (const char* folder : {"/proc/self/task", "/proc/self/fd"}) {
        if (self.rank() == 0)
          entries += std::distance(std::filesystem::directory_iterator(folder), {});
      }
      EXPECT_OK(self.Wait(self.Barrier("after")));
      return entries;
    };
    self.AddSet({0, 1, 2});  // maps the directory of regions
    const auto before = usage();
    std::vector<Engine::Owner> derived;
    for (std::uint64_t key = 0; key < 10; ++key) {
      derived.push_back(DeriveFrom(self.engine(), key, {2, 0, 1}));
      self.AddSet({0, 2});
    }
    EXPECT_EQ(usage(), before);
    EXPECT_EQ(SumOfOnesIn(*derived.back()).value(), 3.0f);
  });
}

TEST(SetWatcher, StallNamesAMemberThatHasNeverUsedTheGroup) {
  RunRanks(2, [](RankContext& self) {
    const auto group = DeriveFrom(self.engine(), 1, {0, 1}, std::chrono::milliseconds(300));
    ASSERT_OK(self.Wait(self.Barrier("created")));
    if (self.rank() == 1) {
      const Status stall = SumOfOnesIn(*group).error();
      EXPECT_EQ(stall.code(), StatusCode::kStalled);
      EXPECT_NE(stall.message().find("rank 0 never submitted"), std::string::npos)
          << stall.message();
    }
    EXPECT_EQ(SumOfOnesIn(self.engine()).value(), 2.0f);
  });
}

TEST(DerivedEngine, OutlivesTheAbortAndShutdownOfItsParent) {
  for (const std::vector<int>& hosts : {std::vector<int>{}, {1, 2}}) {
    RunRanks(RankGroupOptions{.size = 3, .config = {}, .hosts = hosts}, [](RankContext& self) {
      const auto group = DeriveFrom(self.engine(), 1, {0, 1, 2});
      if (self.rank() == 0) self.engine().Abort(Status(StatusCode::kPeerFailed, "gone"));
      EXPECT_EQ(SumOfOnesIn(self.engine()).error().message(), "gone");
      ASSERT_OK(self.engine().Shutdown());
      EXPECT_EQ(SumOfOnesIn(*group).value(), 3.0f);
      EXPECT_EQ(SumOfOnesIn(*DeriveFrom(*group, 2, {2, 1, 0})).value(), 3.0f);
    });
  }
}

TEST(DerivedEngine, RejectsInvalidRanks) {
  RunRanks(RankGroupOptions{.size = 3, .config = {}, .hosts = {1, 2}}, [](RankContext& self) {
    const int other = (self.rank() + 1) % 3;
    for (const auto& ranks : {std::vector<int>{}, {1, 0, 2}, {0, 0}, {0, 1, 2, 3}, {other}}) {
      EXPECT_EQ(self.engine().Derive(1, ranks, {}).error().code(), StatusCode::kInvalidArgument);
    }
  });
}

}  // namespace
}  // namespace hora
