#include "hora/negotiation/stall_detector.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

using std::chrono::milliseconds;
using std::chrono::seconds;
using Step = StallDetector::Step;

// Two ranks, of which rank 0 has submitted "x" and rank 1 has not.
class StallDetectorTest : public ::testing::Test {
 protected:
  StallDetector::Verdict AdvanceAt(TimePoint now) {
    return detector_.Advance("x", RankSet::Of(0), RankSet::AllOf(2), now);
  }

  const TimePoint start_ = TimePoint(seconds(1000));
  const SharedTimeout timeout_ = seconds(60);
  StallDetector detector_{StallLimits(seconds(10), timeout_)};
  const StallReport report_{.name = "x", .waited_ms = 10'000};
};

TEST_F(StallDetectorTest, ReportLeadsToWarningThenAbort) {
  const auto probe = detector_.HandleReport(report_, start_);
  ASSERT_TRUE(probe);
  EXPECT_FALSE(detector_.HandleReport(report_, start_)) << "one case for each name";
  StallReport reply = report_;
  reply.probe = probe->probe;
  reply.ranks = RankSet::Of(0);
  detector_.HandleReport(reply, start_);

  TimePoint now = detector_.NextDeadline();
  EXPECT_EQ(now, start_ + milliseconds(250));
  EXPECT_EQ(detector_.Due(now), std::vector<std::string>{"x"});
  const auto warning = AdvanceAt(now);
  EXPECT_EQ(warning.step, Step::kSummarize);
  EXPECT_EQ(warning.summary.missing, RankSet::Of(1));
  EXPECT_EQ(warning.summary.waited_ms, 10'250u);

  EXPECT_EQ(AdvanceAt(now = detector_.NextDeadline()).step, Step::kConfirm);
  detector_.HandleReport(reply, now);  // a reply to the first probe does not count for the second
  const auto end = AdvanceAt(detector_.NextDeadline());
  EXPECT_EQ(end.step, Step::kAbort);
  EXPECT_EQ(end.summary.missing, RankSet::Of(1));
}

TEST_F(StallDetectorTest, UsesUpdatedTimeout) {
  timeout_.Set(seconds(20));
  detector_.HandleReport(report_, start_);
  EXPECT_EQ(AdvanceAt(start_ + seconds(10)).step, Step::kSummarize);
  EXPECT_EQ(detector_.NextDeadline(), start_ + seconds(20) - milliseconds(250));
}

TEST_F(StallDetectorTest, ClosesCaseWhenNoRankIsMissing) {
  detector_.HandleReport(report_, start_);
  const auto verdict =
      detector_.Advance("x", RankSet::AllOf(2), RankSet::AllOf(2), start_ + seconds(20));
  EXPECT_EQ(verdict.step, Step::kNothing);
  EXPECT_EQ(detector_.size(), 0u);
  EXPECT_EQ(detector_.NextDeadline(), TimePoint::max());
}

}  // namespace
}  // namespace hora
