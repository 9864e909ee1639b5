// Notification between ranks. It needs a system call (futex wake) only if the receiver sleeps.
#pragma once

#include <atomic>
#include <cstdint>

#include "hora/base/wait.h"

namespace hora {

// Determines which calls of Ring() wake a sleeping thread.
enum class Sleep : std::uint8_t {
  kWaiting,  // waiting for a peer: woken by every ring
  kBackup,   // standby: woken by urgent rings, and by any ring if no thread polls
  kIdle,     // no pending work: woken only by urgent rings
};

// One per rank, in shared memory, initially all zeros. Only the owner rank's threads sleep on a
// doorbell; any rank may ring it.
//
// Memory ordering prevents lost wakeups without a lock: a producer publishes with a seq_cst store
// before Ring(), and a sleeper registers with seq_cst before it checks its condition a last time.
class alignas(64) Doorbell {
 public:
  // Costs three loads from one cache line if no thread needs to be woken.
  void Ring(bool urgent) {
    const bool wake = sleepers(Sleep::kWaiting) != 0 ||
                      (sleepers(Sleep::kBackup) != 0 && (urgent || pollers_.load() == 0)) ||
                      (urgent && sleepers(Sleep::kIdle) != 0);
    if (!wake) return;
    // A woken thread counts as a sleeper until it runs, possibly hundreds of rings later, so skip
    // repeated wakes. Record the wake only after Wake() returns, because this rank may be stopped
    // before the call.
    const std::uint64_t sleeps = sleeps_.load();
    if (sleeps == sleeps_ended_.load()) return;
    Wake();
    sleeps_ended_.store(sleeps);
  }

  // A polling thread of the owner must check for work once more before it stops. Non-urgent rings
  // therefore need not wake the owner's kBackup thread.
  void BeginPolling() { pollers_.fetch_add(1); }
  void EndPolling() { pollers_.fetch_sub(1); }
  bool is_polled() const { return pollers_.load() != 0; }

  // Registers as a sleeper and, unless `ready()` is then true, sleeps until a ring or the deadline.
  template <class Ready>
  WakeReason SleepUnless(Ready&& ready, Sleep depth, TimePoint deadline) {
    std::atomic<std::uint32_t>& registered = sleepers_[static_cast<int>(depth)];
    registered.fetch_add(1);
    const std::uint32_t seen = rings_.load();
    sleeps_.fetch_add(1);
    const WakeReason reason = ready() ? WakeReason::kWoken : FutexWait(rings_, seen, deadline);
    registered.fetch_sub(1);
    return reason;
  }

  // Wakes all sleeping threads of the owner, in any Sleep state.
  void Wake() {
    rings_.fetch_add(1);
    FutexWakeAll(rings_);
  }

  std::uint32_t sleepers(Sleep depth) const { return sleepers_[static_cast<int>(depth)].load(); }
  std::uint32_t wakes() const { return rings_.load(); }  // number of futex wake calls

 private:
  std::atomic<std::uint32_t> rings_{0};
  std::atomic<std::uint32_t> sleepers_[3]{};
  std::atomic<std::uint64_t> sleeps_{0};        // number of sleeps started
  std::atomic<std::uint64_t> sleeps_ended_{0};  // the value of sleeps_ at the last wake
  // Changes with every operation, so this counter has its own cache line to keep Ring() cheap.
  alignas(64) std::atomic<std::uint32_t> pollers_{0};
};

}  // namespace hora
