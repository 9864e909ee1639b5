#include "hora/observe/call_history.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

// A program that makes calls after given pauses, in seconds.
class PausingProgram {
 public:
  PausingProgram() {
    history_.Start(now_, {}, {});
    Call(/*pause_s=*/100);
  }

  void Call(double pause_s, int times = 1) {
    for (int i = 0; i < times; ++i) {
      Idle(pause_s);
      if (history_.Add(1, now_)) history_.EndInterval(now_, {}, {});
    }
  }
  void Idle(double seconds) { now_ += FromSeconds(seconds); }

  CallHistory::Summary summary() const { return history_.Read(now_); }
  double recent_s() const { return Seconds(now_ - summary().recent.time); }
  double step_pause_s() const { return Seconds(summary().step_pause); }

 private:
  TimePoint now_{std::chrono::hours(1)};
  CallHistory history_;
};

TEST(CallHistory, EndsNoIntervalBeforeItsStart) {
  CallHistory history;
  EXPECT_FALSE(history.Add(1, TimePoint(std::chrono::hours(1))));
  EXPECT_EQ(history.Read(TimePoint(std::chrono::hours(2))).recent.interval, 0u);
}

TEST(CallHistory, ShortRunBeginsWithItsFirstCall) {
  PausingProgram program;
  program.Call(0.25, 20);
  EXPECT_EQ(program.recent_s(), 5);
  EXPECT_EQ(Seconds(program.summary().longest_pause), 0.25);
}

TEST(CallHistory, RecentPastOfShortStepsIs30Seconds) {
  PausingProgram program;
  program.Call(0.001, 1'000'000);  // more intervals than the history keeps
  const CallHistory::Summary summary = program.summary();
  EXPECT_NEAR(program.recent_s(), 31, 1);
  EXPECT_NEAR(static_cast<double>(summary.calls - summary.recent.calls), 31'000, 1000);
  EXPECT_EQ(program.step_pause_s(), 0);
}

TEST(CallHistory, RecentPastOfLongStepsIsTenSteps) {
  for (const double backward_s : {0.0, 10.0, 200.0}) {
    PausingProgram program;
    for (int step = 0; step < 30; ++step) {
      program.Call(300 - backward_s);
      program.Call(backward_s / 20, 20);
      EXPECT_EQ(program.step_pause_s() == 300 - backward_s, step > 0) << backward_s;
    }
    EXPECT_NEAR(program.recent_s(), 3000, 2) << backward_s;
    program.Idle(90);
    EXPECT_NEAR(program.recent_s(), 3090, 2) << backward_s;
  }
}

TEST(CallHistory, RateOfLongStepsCountsWholeSteps) {
  PausingProgram program;
  program.Call(0, 7);  // the setup
  for (int step = 0; step < 20; ++step) {
    program.Call(10);
    program.Call(0, 4);
    const CallHistory::Summary summary = program.summary();
    EXPECT_EQ(static_cast<double>(summary.calls - summary.recent.calls), program.recent_s() / 2);
    EXPECT_EQ(static_cast<double>(summary.recent.calls - summary.first.calls),
              Seconds(summary.recent.time - summary.first.time) / 2);
  }
}

TEST(CallHistory, SinglePauseIsNoStep) {
  PausingProgram program;
  program.Call(600);
  for (int i = 0; i < 3; ++i) {
    program.Call(0.001, 40'000);
    program.Call(0.05);
  }
  EXPECT_NEAR(program.recent_s(), 31, 1.1);
  EXPECT_EQ(program.step_pause_s(), 0);
  EXPECT_EQ(Seconds(program.summary().longest_pause), 600);
  EXPECT_LT(Seconds(program.summary().longest_recent_pause), 1);
}

TEST(CallHistory, LongStepsThatHaveEndedDoNotExtendTheRecentPast) {
  PausingProgram program;
  program.Call(10, 20);
  EXPECT_EQ(program.recent_s(), 100);
  program.Call(0.125, 256);
  EXPECT_EQ(program.recent_s(), 30);
  EXPECT_EQ(program.step_pause_s(), 0);
}

}  // namespace
}  // namespace hora
