#include "hora/base/stop_detection.h"

#include <gtest/gtest.h>

#include <chrono>

namespace hora {
namespace {

constexpr TimePoint AtSecond(int second) { return TimePoint(std::chrono::seconds(second)); }

TEST(RunningDeadline, PassesOnTimeWhileTheProcessRuns) {
  RunningDeadline deadline(AtSecond(10), AtSecond(0));
  TimePoint now = deadline.next_check();
  while (!deadline.HasPassed(now)) now = deadline.next_check();
  EXPECT_EQ(now, AtSecond(10));
}

TEST(RunningDeadline, KeepsTheRemainingTimeAcrossAStop) {
  for (const int resumed : {5, 100}) {
    RunningDeadline deadline(AtSecond(10), AtSecond(0));
    EXPECT_FALSE(deadline.HasPassed(AtSecond(1)));
    EXPECT_FALSE(deadline.HasPassed(AtSecond(resumed)));
    EXPECT_EQ(deadline.time(), AtSecond(resumed + 9));
  }
}

TEST(RunningDeadline, DoesNotMoveOnceItHasPassed) {
  RunningDeadline deadline(AtSecond(1), AtSecond(5));
  EXPECT_TRUE(deadline.HasPassed(AtSecond(100)));
  EXPECT_EQ(deadline.time(), AtSecond(1));
}

TEST(RunningDeadline, NeverPassesWithoutALimit) {
  RunningDeadline deadline(TimePoint::max(), AtSecond(0));
  EXPECT_FALSE(deadline.HasPassed(AtSecond(100)));
  EXPECT_EQ(deadline.time(), TimePoint::max());
}

}  // namespace
}  // namespace hora
