// Wait primitives: spin, then yield, then sleep on a futex until a deadline.
//
// On a 2-core virtual machine, a handoff between two spinning cores takes 0.05 µs, sched_yield on a
// shared core 1.1 µs, and a futex wake across cores 12-22 µs. Spinning becomes very slow when ranks
// outnumber cores, so the policy depends on both counts.
#pragma once

#include <atomic>
#include <cstdint>

#include "hora/base/clock.h"

namespace hora {

struct WaitPolicy {
  int spins = 2000;                                     // rounds of `pause` before yielding
  Duration yield_for = std::chrono::microseconds(100);  // duration of the yield phase

  // A rank that sleeps is late for the next step, which makes its peers sleep too. Yielding for
  // this long is faster if the core is not shared, or if the steps cross a network.
  static constexpr Duration kLongYield = std::chrono::milliseconds(1);

  static WaitPolicy For(int ranks_on_host, int usable_cores);
};

int UsableCores();  // cores this process may run on (affinity mask)

// Executes one `pause` (x86) or `yield` (Arm) instruction.
inline void CpuRelax() {
#if defined(__x86_64__)
  __builtin_ia32_pause();
#elif defined(__aarch64__)
  asm volatile("yield");
#endif
}

// kInterrupted means that a signal interrupted the wait.
enum class WakeReason : std::uint8_t { kWoken, kDeadline, kInterrupted };

// Sleeps while *word == expected, until woken or the deadline. Works across processes.
WakeReason FutexWait(std::atomic<std::uint32_t>& word, std::uint32_t expected, TimePoint deadline);
void FutexWakeAll(std::atomic<std::uint32_t>& word);

void YieldCore();

// The yield phase of one wait. Not thread-safe.
class YieldBackoff {
 public:
  YieldBackoff(const WaitPolicy& policy, TimePoint now)
      : end_(now + policy.yield_for), last_(now) {}

  // Yields the core and returns true. Returns false without yielding if the caller should sleep:
  // the yield phase is over, or a slow yield has shown that a compute-bound thread shares this
  // core. Every yield would give that thread a whole time slice, whereas a sleeping thread gets the
  // core back as soon as it is woken.
  bool Take(TimePoint now) {
    if (now >= end_ || now - last_ > kSlowYield) return false;
    last_ = now;
    YieldCore();
    return true;
  }

 private:
  static constexpr Duration kSlowYield = std::chrono::microseconds(400);

  TimePoint end_;
  TimePoint last_;
};

// Spins, then yields, until `ready()` is true. Returns false if the yield phase ends first, the
// deadline passes or another thread needs the core. Never sleeps.
template <class Ready>
bool SpinUntil(const WaitPolicy& policy, Ready&& ready, TimePoint deadline = TimePoint::max()) {
  for (int i = 0; i < policy.spins; ++i) {
    if (ready()) return true;
    CpuRelax();
  }
  TimePoint now = Now();
  for (YieldBackoff backoff(policy, now); now < deadline; now = Now()) {
    if (ready()) return true;
    if (!backoff.Take(now)) break;
  }
  return ready();
}

}  // namespace hora
