// Tests the fast agreement of blocking operations, mixed with negotiation through the tree.
#include <gtest/gtest.h>

#include <string>
#include <vector>

#include "support/random.h"
#include "support/rank_group.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

class FastAgreementInEngine : public ::testing::TestWithParam<int> {};

// In each step, the ranks reduce one or two names. Each rank chooses the order and its delay, so
// that rounds are agreed, closed by other names, and abandoned.
// CTest label: tsan-ci
TEST_P(FastAgreementInEngine, MatchesNamesWhateverTheOrderAndTiming) {
  testing::RunRanks(GetParam(), [](testing::RankContext& self) {
    Random shared(38);
    Random own(static_cast<std::uint64_t>(self.rank()) + 1);
    for (int step = 0; step < 300; ++step) {
      const int count = shared() % 4 == 0 ? 2 : 1;
      const int first = static_cast<int>(shared() % 5);
      const int shift = static_cast<int>(own() % 2);
      const TimePoint start = Now() + std::chrono::microseconds(own() % 8 == 0 ? own() % 200 : 0);
      while (Now() < start) CpuRelax();
      std::vector<float> values[2];
      std::vector<std::shared_ptr<Handle>> handles;
      for (int i = 0; i < count; ++i) {
        const int index = (i + shift) % count;
        const int name = first + index;
        values[index].assign(name == 0 ? 20'000 : 3, static_cast<float>(step + name));
        handles.push_back(self.Allreduce(std::to_string(name), values[index]));
        if (own() % 2 == 0) self.set().Wait(*handles.back(), Now() + std::chrono::microseconds(30));
      }
      for (const auto& handle : handles) ASSERT_OK(self.Wait(handle));
      for (int index = 0; index < count; ++index) {
        ASSERT_EQ(values[index].back(), static_cast<float>((step + first + index) * self.size()));
      }
    }
  });
}

// CTest label: tsan-ci
TEST_P(FastAgreementInEngine, ChangedShapeOnOneRankIsAMismatch) {
  testing::RunRanks(GetParam(), [](testing::RankContext& self) {
    for (int step = 0; step < 40; ++step) {
      const bool differs = step % 10 == 9;
      std::vector<float> values(differs && self.rank() == step / 10 % self.size() ? 3 : 2, 1.0f);
      const Status status = self.Wait(self.Allreduce("x", values));
      ASSERT_EQ(status.code(), differs ? StatusCode::kMismatch : StatusCode::kOk);
      ASSERT_EQ(values[0], differs ? 1.0f : static_cast<float>(self.size()));
    }
  });
}

// CTest label: tsan-ci
INSTANTIATE_TEST_SUITE_P(Ranks, FastAgreementInEngine, ::testing::Values(2),
                         ::testing::PrintToStringParamName());
INSTANTIATE_TEST_SUITE_P(OtherRanks, FastAgreementInEngine, ::testing::Values(3),
                         ::testing::PrintToStringParamName());

}  // namespace
}  // namespace hora
