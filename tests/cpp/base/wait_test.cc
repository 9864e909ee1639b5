#include "hora/base/wait.h"

#include <gtest/gtest.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <latch>
#include <new>
#include <thread>
#include <vector>

#include "support/deadline.h"

namespace hora {
namespace {

using std::chrono::microseconds;
using std::chrono::milliseconds;
using std::chrono::seconds;

TEST(WaitPolicy, SpinsOnlyWhileEveryRankHasACore) {
  EXPECT_GT(WaitPolicy::For(2, 2).spins, 0);
  EXPECT_GT(WaitPolicy::For(1, 2).spins, 0);
  EXPECT_EQ(WaitPolicy::For(3, 2).spins, 0);
}

TEST(WaitPolicy, YieldsLongerWithACorePerRank) {
  EXPECT_GT(WaitPolicy::For(2, 2).yield_for, WaitPolicy::For(3, 2).yield_for);
}

TEST(SpinUntil, BackgroundThreadDoesNotSpinForTheNetwork) {
  const auto count_checks = [](const WaitPolicy& policy) {
    int checks = 0;
    SpinUntil(policy, [&] { return ++checks == 2; });
    return checks;
  };
  EXPECT_EQ(count_checks({.awaits_network = true}), 2);
  std::jthread([&] {
    MarkBackgroundThread();
    EXPECT_EQ(count_checks({.awaits_network = true}), 1);
    EXPECT_EQ(count_checks({}), 2);
  }).join();
}

TEST(Wait, ReportsAtLeastOneUsableCore) { EXPECT_GE(UsableCores(), 1); }

TEST(YieldBackoff, EndsAfterTheYieldPhase) {
  const WaitPolicy policy{.spins = 0, .yield_for = milliseconds(1)};
  const TimePoint begin = In(seconds(0));
  YieldBackoff backoff(policy, begin);
  for (int i = 0; i < 10; ++i) EXPECT_TRUE(backoff.Take(begin + microseconds(100 * i))) << i;
  EXPECT_FALSE(backoff.Take(begin + milliseconds(1)));
}

TEST(YieldBackoff, EndsWhenAnotherThreadKeepsTheCore) {
  const WaitPolicy policy{.spins = 0, .yield_for = seconds(1)};
  const TimePoint begin = In(seconds(0));
  YieldBackoff backoff(policy, begin);
  EXPECT_TRUE(backoff.Take(begin + microseconds(300)));
  EXPECT_TRUE(backoff.Take(begin + microseconds(600)));
  EXPECT_FALSE(backoff.Take(begin + milliseconds(3)));
  EXPECT_FALSE(backoff.Take(begin + milliseconds(3) + microseconds(1)));
}

TEST(YieldBackoff, EndsWhenTheIdleYieldsAreUsedUp) {
  const WaitPolicy policy{.spins = 0, .yield_for = seconds(1)};
  const TimePoint begin = In(seconds(0));
  EXPECT_FALSE(YieldBackoff(policy, begin, {.idle_yield_for = Duration::zero()}).Take(begin));
  EXPECT_TRUE(YieldBackoff(policy, begin, {.idle_yield_for = microseconds(1)}).Take(begin));
}

TEST(SpinBackoff, EndsAfterItsRounds) {
  SpinBackoff spin({.spins = 3});
  for (int i = 0; i < 3; ++i) EXPECT_TRUE(spin.Take()) << i;
  EXPECT_FALSE(spin.Take());
}

TEST(SpinBackoff, EndsEarlyIfItsRoundsAreSlow) {
  int rounds = 0;
  for (SpinBackoff spin({.spins = 100}); spin.Take(); ++rounds) {
    const TimePoint end = In(milliseconds(1));  // longer than any spin phase
    while (Now() < end) CpuRelax();
  }
  EXPECT_LE(rounds, 8);
}

TEST(FutexWait, ReturnsAtOnceWhenTheWordHasChanged) {
  std::atomic<std::uint32_t> word{1};
  EXPECT_EQ(FutexWait(word, 0, In(seconds(60))), WakeReason::kWoken);
}

TEST(FutexWait, EndsAtItsDeadline) {
  std::atomic<std::uint32_t> word{0};
  const TimePoint deadline = In(milliseconds(20));
  EXPECT_EQ(FutexWait(word, 0, deadline), WakeReason::kDeadline);
  EXPECT_GE(SteadyClock::Instance().Now(), deadline);
}

TEST(FutexWait, ReturnsImmediatelyIfTheDeadlineHasPassed) {
  std::atomic<std::uint32_t> word{0};
  EXPECT_EQ(FutexWait(word, 0, In(seconds(-1))), WakeReason::kDeadline);
  EXPECT_EQ(FutexWait(word, 0, TimePoint(Duration(-5))), WakeReason::kDeadline);
  EXPECT_EQ(FutexWait(word, 0, TimePoint::min()), WakeReason::kDeadline);
}

// Loops on FutexWait, as callers must, until the word changes.
bool AwaitChange(std::atomic<std::uint32_t>& word, TimePoint deadline) {
  while (word.load() == 0) {
    if (FutexWait(word, 0, deadline) == WakeReason::kDeadline) return word.load() != 0;
  }
  return true;
}

TEST(FutexWake, WakesEveryThread) {
  std::atomic<std::uint32_t> word{0};
  std::atomic<int> woken{0};
  std::latch started(3);
  std::vector<std::jthread> sleepers;
  for (int i = 0; i < 3; ++i) {
    sleepers.emplace_back([&] {
      started.count_down();
      woken += AwaitChange(word, In(seconds(60))) ? 1 : 0;
    });
  }
  started.wait();
  word = 1;
  FutexWakeAll(word);
  sleepers.clear();
  EXPECT_EQ(woken, 3);
}

TEST(FutexWake, ReachesAnotherProcess) {
  void* const shared = mmap(nullptr, sizeof(std::atomic<std::uint32_t>), PROT_READ | PROT_WRITE,
                            MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  ASSERT_NE(shared, MAP_FAILED);
  auto& word = *new (shared) std::atomic<std::uint32_t>(0);
  const pid_t child = fork();
  ASSERT_GE(child, 0);
  if (child == 0) _exit(AwaitChange(word, In(seconds(60))) ? 0 : 1);
  word = 1;
  FutexWakeAll(word);
  int status = -1;
  ASSERT_EQ(waitpid(child, &status, 0), child);
  EXPECT_TRUE(WIFEXITED(status) && WEXITSTATUS(status) == 0);
  munmap(shared, sizeof(word));
}

TEST(SpinUntil, ReturnsOnceReady) {
  EXPECT_TRUE(SpinUntil(WaitPolicy{}, [] { return true; }));
  int checks = 0;
  EXPECT_TRUE(SpinUntil(WaitPolicy{.spins = 10}, [&] { return ++checks == 5; }));
  EXPECT_EQ(checks, 5);
}

TEST(SpinUntil, FailsAfterTheYieldPhase) {
  int checks = 0;
  const WaitPolicy policy{.spins = 3, .yield_for = milliseconds(2)};
  EXPECT_FALSE(SpinUntil(policy, [&] { return ++checks < 0; }));
  EXPECT_GE(checks, 5);  // three spins, at least one yield, and the final check
}

TEST(SpinUntil, EndsAtTheDeadline) {
  int checks = 0;
  EXPECT_FALSE(SpinUntil(
      {.spins = 0, .yield_for = seconds(60)}, [&] { return ++checks < 0; }, Now()));
  EXPECT_EQ(checks, 1);
}

// SpinUntil may return early if another thread needs the core, so `wait_for` retries.
TEST(SpinUntil, HandsOverBetweenThreads) {
  std::atomic<int> turn{0};
  const WaitPolicy policy{.yield_for = seconds(60)};
  const TimePoint deadline = In(seconds(60));
  const auto wait_for = [&](int wanted) {
    while (!SpinUntil(policy, [&] { return turn.load() == wanted; })) {
      if (SteadyClock::Instance().Now() > deadline) return false;
    }
    return true;
  };
  std::jthread other([&] {
    for (int i = 0; i < 100; ++i) {
      if (!wait_for(2 * i + 1)) return;
      turn.store(2 * i + 2);
    }
  });
  for (int i = 0; i < 100; ++i) {
    turn.store(2 * i + 1);
    ASSERT_TRUE(wait_for(2 * i + 2));
  }
}

}  // namespace
}  // namespace hora
