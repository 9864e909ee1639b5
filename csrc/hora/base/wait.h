// Wait primitives: spin, then yield, then sleep on a futex until a deadline.
//
// On a 2-core virtual machine, a handoff between two spinning cores takes 0.05 µs, sched_yield on a
// shared core 1.1 µs, and a futex wake across cores 12-22 µs. Spinning becomes very slow when ranks
// outnumber cores, so the policy depends on both counts. A rank cannot count the ranks of other
// containers, so each thread also measures the contention for its core (see core_contention.h).
#pragma once

#include <atomic>
#include <cstdint>

#include "hora/base/clock.h"

namespace hora {

// Declares that the calling thread works beside the program's computation, from which spinning
// would take CPU time. A thread that the program has blocked in a call may spin.
void MarkBackgroundThread();
bool IsBackgroundThread();

struct WaitPolicy {
  int spins = 2000;                                     // most calls of CpuRelax before yielding
  Duration yield_for = std::chrono::microseconds(100);  // duration of the yield phase
  bool awaits_network = false;                          // the waits may include a network's delay

  // A rank that sleeps is late for the next step, which makes its peers sleep too. Yielding for
  // this long is faster if the core is not shared, or if the steps cross a network.
  static constexpr Duration kLongYield = std::chrono::milliseconds(1);

  static WaitPolicy For(int ranks_on_host, int usable_cores);

  // Returns whether the calling thread sleeps at once, without spinning or yielding.
  bool SleepsAtOnce() const { return awaits_network && IsBackgroundThread(); }
};

int UsableCores();  // cores this process may run on (affinity mask)

// Pauses for some tens of cycles. Arm's `yield` does not pause on cores without hardware threads,
// whereas `isb` takes about as long as `pause` on x86, so both use the same spin counts.
inline void CpuRelax() {
#if defined(__x86_64__)
  __builtin_ia32_pause();
#elif defined(__aarch64__)
  asm volatile("isb" ::: "memory");
#endif
}

// kInterrupted means that a signal interrupted the wait.
enum class WakeReason : std::uint8_t { kWoken, kDeadline, kInterrupted };

// Sleeps while *word == expected, until woken or the deadline. Works across processes.
WakeReason FutexWait(std::atomic<std::uint32_t>& word, std::uint32_t expected, TimePoint deadline);
void FutexWakeAll(std::atomic<std::uint32_t>& word);

void YieldCore();

// Limits that the contention for its core puts on a waiting thread, in addition to the WaitPolicy.
struct WaitLimits {
  Duration spin_for = Duration::max();  // duration of the spin phase
  // Total duration of the yields in which no other thread runs.
  Duration idle_yield_for = Duration::max();

  static WaitLimits OfThisThread();
};

// The spin phase of one wait. It is limited in time as well as in rounds, because the caller's
// check may be a system call. Not thread-safe.
class SpinBackoff {
 public:
  explicit SpinBackoff(const WaitPolicy& policy) : spins_(policy.spins) {}

  // Pauses briefly and returns true. Returns false once the spin phase is over.
  bool Take() {
    if (rounds_ >= spins_) return false;
    if (++rounds_ % kRoundsPerClockRead == 0) CheckClock();
    CpuRelax();
    return true;
  }

 private:
  static constexpr int kRoundsPerClockRead = 4;

  void CheckClock();  // starts the time limit, or ends the phase if the limit has passed

  int spins_;
  int rounds_ = 0;
  TimePoint end_;
};

// The yield phase of one wait. Its yields update WaitLimits::OfThisThread. Not thread-safe.
class YieldBackoff {
 public:
  YieldBackoff(const WaitPolicy& policy, TimePoint now, const WaitLimits& limits = {})
      : end_(now + policy.yield_for), last_(now), idle_left_(limits.idle_yield_for) {}

  // Yields the core and returns true. Returns false without yielding if the caller should sleep:
  // the yield phase is over, or a slow yield has shown that a compute-bound thread shares this
  // core. Every yield would give that thread a whole time slice, whereas a sleeping thread gets the
  // core back as soon as it is woken.
  bool Take(TimePoint now);

 private:
  TimePoint end_;
  TimePoint last_;
  Duration idle_left_;
};

// Spins, then yields, until `ready()` is true. Returns false if the yield phase ends first, the
// deadline passes or another thread needs the core. Never sleeps.
template <class Ready>
bool SpinUntil(const WaitPolicy& policy, Ready&& ready, TimePoint deadline = TimePoint::max()) {
  if (policy.SleepsAtOnce()) return ready();
  if (policy.spins > 0 && ready()) return true;
  for (SpinBackoff spin(policy); spin.Take();) {
    if (ready()) return true;
  }
  TimePoint now = Now();
  for (YieldBackoff backoff(policy, now, WaitLimits::OfThisThread()); now < deadline; now = Now()) {
    if (ready()) return true;
    if (!backoff.Take(now)) break;
  }
  return ready();
}

}  // namespace hora
