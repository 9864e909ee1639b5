#include "hora/base/core_contention.h"

#include <gtest/gtest.h>
#include <sys/mman.h>
#include <unistd.h>

#include <chrono>
#include <string>

#include "hora/base/unique_fd.h"

namespace hora {
namespace {

// Feeds a CoreContention with the statistics of a simulated thread.
class CoreContentionTest : public testing::Test {
 protected:
  CoreContentionTest() { contention_.RecordSample(now_, totals_); }

  // Each sample covers 5 ms.
  void Sample(int running_us, int queued_us, int switches) {
    now_ += std::chrono::milliseconds(5);
    totals_.running += std::chrono::microseconds(running_us);
    totals_.queued += std::chrono::microseconds(queued_us);
    totals_.switches += switches;
    contention_.RecordSample(now_, totals_);
    contention_.BeginYielding(now_);
  }
  void SampleSharedCore() { Sample(2500, 2500, 10); }

  // Yields in vain for 1 ms, sleeps, and starts the next yield phase.
  void TimeOutAndSleep(int sleep_us) {
    now_ += std::chrono::milliseconds(1);
    contention_.RecordYieldTimeout(now_);
    now_ += std::chrono::microseconds(sleep_us);
    contention_.BeginYielding(now_);
  }

  // Returns the number of samples on an unshared core after which the contention ends.
  int SamplesUntilUncontended() {
    int samples = 0;
    for (; contention_.is_contended() && samples < 1000; ++samples) Sample(5000, 0, 0);
    return samples;
  }

  const WaitLimits uncontended_ = CoreContention().limits();
  CoreContention contention_;
  TimePoint now_{std::chrono::hours(1)};
  SchedulerStatistics totals_;
};

TEST_F(CoreContentionTest, LimitsOnlyTheSpinPhaseOnAnUnsharedCore) {
  Sample(5000, 0, 0);
  EXPECT_FALSE(contention_.is_contended());
  EXPECT_LT(contention_.limits().spin_for, WaitPolicy::kLongYield);
  EXPECT_EQ(contention_.limits().idle_yield_for, Duration::max());
}

TEST_F(CoreContentionTest, ShortensBothPhasesOnASharedCore) {
  SampleSharedCore();
  EXPECT_TRUE(contention_.is_contended());
  EXPECT_LT(contention_.limits().spin_for, uncontended_.spin_for);
  EXPECT_LT(contention_.limits().idle_yield_for, WaitPolicy().yield_for);
}

TEST_F(CoreContentionTest, IgnoresAThreadThatRunsBriefly) {
  Sample(4500, 500, 2);
  EXPECT_FALSE(contention_.is_contended());
}

TEST_F(CoreContentionTest, IgnoresTheLatencyOfWakeups) {
  Sample(1000, 2000, 100);
  EXPECT_FALSE(contention_.is_contended());
}

TEST_F(CoreContentionTest, KeepsSpinningNextToAComputeBoundThread) {
  for (const int queued_us : {3000, 10'000'000}) {
    Sample(2000, queued_us, 1);
    EXPECT_TRUE(contention_.is_contended());
    EXPECT_GE(contention_.limits().spin_for, uncontended_.spin_for);
    EXPECT_LT(contention_.limits().spin_for, WaitPolicy::kLongYield);
  }
}

TEST_F(CoreContentionTest, RecoversQuicklyFromOneInterruption) {
  SampleSharedCore();
  EXPECT_EQ(SamplesUntilUncontended(), 2);
  EXPECT_EQ(contention_.limits().spin_for, uncontended_.spin_for);
}

TEST_F(CoreContentionTest, LastsLongerIfPollingCausesContentionAgain) {
  for (const int expected : {2, 4, 8, 16, 32, 64, 64}) {
    SampleSharedCore();
    EXPECT_EQ(SamplesUntilUncontended(), expected);
  }
  for (int i = 0; i < 4; ++i) Sample(5000, 0, 0);
  SampleSharedCore();
  EXPECT_EQ(SamplesUntilUncontended(), 2);
}

TEST_F(CoreContentionTest, DetectsThatThisThreadDelaysItsPeer) {
  Sample(5000, 0, 0);
  TimeOutAndSleep(100);
  EXPECT_FALSE(contention_.is_contended());
  TimeOutAndSleep(100);
  EXPECT_TRUE(contention_.is_contended());
  EXPECT_EQ(SamplesUntilUncontended(), 2);
  TimeOutAndSleep(100);
  EXPECT_EQ(SamplesUntilUncontended(), 4);
}

TEST_F(CoreContentionTest, IgnoresWaitsForASlowPeer) {
  Sample(5000, 0, 0);
  for (const int sleep_us : {5000, 600, 100, 20'000, 100, 3000, 3000}) {
    TimeOutAndSleep(sleep_us);
    EXPECT_FALSE(contention_.is_contended()) << sleep_us;
  }
}

TEST_F(CoreContentionTest, IgnoresTheTimeWithoutStatistics) {
  SampleSharedCore();
  for (const bool is_contended : {true, false}) {  // expires on time, after two samples
    now_ += std::chrono::milliseconds(5);
    contention_.RecordSample(now_, std::nullopt);
    contention_.BeginYielding(now_);
    EXPECT_EQ(contention_.is_contended(), is_contended);
  }
  SampleSharedCore();  // only sets the baseline
  EXPECT_FALSE(contention_.is_contended());
}

TEST_F(CoreContentionTest, IgnoresTotalsThatRestartAfterAFork) {
  Sample(1'000'000, 0, 100);
  totals_ = {};
  Sample(1000, 0, 1);
  EXPECT_FALSE(contention_.is_contended());
}

TEST_F(CoreContentionTest, SamplesAtIntervals) {
  EXPECT_FALSE(contention_.IsSampleDue(now_ + std::chrono::milliseconds(1)));
  EXPECT_TRUE(contention_.IsSampleDue(now_ + std::chrono::milliseconds(5)));
}

std::optional<SchedulerStatistics> ReadStatisticsText(const std::string& text) {
  const UniqueFd file(memfd_create("schedstat", MFD_CLOEXEC));
  EXPECT_EQ(write(file.get(), text.data(), text.size()), static_cast<ssize_t>(text.size()));
  return ReadSchedulerStatistics(("/proc/self/fd/" + std::to_string(file.get())).c_str());
}

TEST(ReadSchedulerStatistics, ParsesTheThreeTotals) {
  const std::optional<SchedulerStatistics> totals = ReadStatisticsText("98765432109876 543 21\n");
  ASSERT_TRUE(totals);
  EXPECT_EQ(totals->running, Duration(98'765'432'109'876));
  EXPECT_EQ(totals->queued, Duration(543));
  EXPECT_EQ(totals->switches, 21);
}

TEST(ReadSchedulerStatistics, RejectsAMissingOrInvalidFile) {
  EXPECT_FALSE(ReadSchedulerStatistics("/proc/self/missing"));
  for (const char* text : {"", "1 2\n", "a b c\n"}) EXPECT_FALSE(ReadStatisticsText(text)) << text;
}

TEST(ReadSchedulerStatistics, CountsTheSleepsOfThisThread) {
  if (access("/proc/thread-self/schedstat", R_OK) != 0)
    GTEST_SKIP() << "the kernel has no schedstat";
  const std::optional<SchedulerStatistics> before = ReadSchedulerStatistics();
  std::atomic<std::uint32_t> word{0};
  for (int i = 0; i < 3; ++i) FutexWait(word, 0, Now() + std::chrono::milliseconds(2));
  const std::optional<SchedulerStatistics> after = ReadSchedulerStatistics();
  ASSERT_TRUE(before && after);
  EXPECT_GT(after->switches, before->switches);
}

}  // namespace
}  // namespace hora
