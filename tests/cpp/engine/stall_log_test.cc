#include "hora/engine/stall_log.h"

#include <gtest/gtest.h>

#include <algorithm>

namespace hora {
namespace {

TEST(StallLog, NamesTheFirstFewAndCountsTheRest) {
  const std::vector<StallSummary> stalls(7, {.name = "grad.w",
                                             .submitted = RankSet::Of(0),
                                             .missing = RankSet::Of(1),
                                             .waited_ms = 10'250});
  ::testing::internal::CaptureStderr();
  LogStalls(3, 4, RankMap({4, 6}), Config{}, stalls);
  const std::string log = ::testing::internal::GetCapturedStderr();
  EXPECT_NE(log.find("'grad.w' in process set 3 has waited 10.2 s: submitted by rank 4, missing on "
                     "rank 6"),
            std::string::npos)
      << log;
  EXPECT_NE(log.find("2 more operations are stalled"), std::string::npos) << log;
  EXPECT_NE(log.find("the job aborts when an operation has waited 300 s"), std::string::npos)
      << log;
  EXPECT_EQ(std::ranges::count(log, '\n'), 7);
}

}  // namespace
}  // namespace hora
