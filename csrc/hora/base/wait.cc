#include "hora/base/wait.h"

#include <linux/futex.h>
#include <sched.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <climits>
#include <ctime>
#include <thread>

#include "hora/base/core_contention.h"

namespace hora {
namespace {

constexpr Duration kSlowYield = std::chrono::microseconds(400);
// A yield that returns sooner than this has run no other thread.
constexpr Duration kShortestHandoff = std::chrono::microseconds(5);

constinit thread_local CoreContention contention;
constinit thread_local bool is_background_thread = false;

}  // namespace

void MarkBackgroundThread() { is_background_thread = true; }
bool IsBackgroundThread() { return is_background_thread; }

WaitPolicy WaitPolicy::For(int ranks_on_host, int usable_cores) {
  // A spinning rank could occupy the core of the rank that it is waiting for.
  if (ranks_on_host > usable_cores) return {.spins = 0};
  return {.yield_for = kLongYield};
}

int UsableCores() {
  cpu_set_t allowed;
  CPU_ZERO(&allowed);
  if (sched_getaffinity(0, sizeof(allowed), &allowed) == 0) return CPU_COUNT(&allowed);
  return std::max(1, static_cast<int>(std::thread::hardware_concurrency()));
}

void YieldCore() { sched_yield(); }

WaitLimits WaitLimits::OfThisThread() {
  const TimePoint now = Now();
  if (contention.IsSampleDue(now)) contention.RecordSample(now, ReadSchedulerStatistics());
  contention.BeginYielding(now);
  return contention.limits();
}

void SpinBackoff::CheckClock() {
  const TimePoint now = Now();
  if (rounds_ == kRoundsPerClockRead) end_ = now + contention.limits().spin_for;
  if (now >= end_) spins_ = 0;
}

bool YieldBackoff::Take(TimePoint now) {
  if (idle_left_ <= Duration::zero() || now - last_ > kSlowYield) return false;
  if (now >= end_) {
    idle_left_ = Duration::zero();
    contention.RecordYieldTimeout(now);
    return false;
  }
  last_ = now;
  const TimePoint began = Now();
  YieldCore();
  if (const Duration took = Now() - began; took < kShortestHandoff) idle_left_ -= took;
  return true;
}

// Not FUTEX_PRIVATE: the words live in memory shared between processes.
WakeReason FutexWait(std::atomic<std::uint32_t>& word, std::uint32_t expected, TimePoint deadline) {
  static_assert(sizeof(word) == sizeof(std::uint32_t));
  // The kernel rejects negative times, so clamp them. Such a deadline has passed anyway.
  const Duration since_boot = std::max(deadline.time_since_epoch(), Duration::zero());
  const timespec until{.tv_sec = since_boot.count() / 1'000'000'000,
                       .tv_nsec = since_boot.count() % 1'000'000'000};
  // WAIT_BITSET takes an absolute CLOCK_MONOTONIC time, which is what steady_clock counts.
  const long rc = syscall(SYS_futex, &word, FUTEX_WAIT_BITSET, expected, &until, nullptr,
                          FUTEX_BITSET_MATCH_ANY);
  if (rc == 0 || errno == EAGAIN) return WakeReason::kWoken;
  return errno == ETIMEDOUT ? WakeReason::kDeadline : WakeReason::kInterrupted;
}

void FutexWakeAll(std::atomic<std::uint32_t>& word) {
  syscall(SYS_futex, &word, FUTEX_WAKE, INT_MAX, nullptr, nullptr, 0);
}

}  // namespace hora
