// A count of the threads that use an object without its lock.
#pragma once

#include <atomic>
#include <cstdint>

#include "hora/base/clock.h"
#include "hora/base/wait.h"

namespace hora {

// A thread calls Add under the object's lock, releases the lock, does a bounded amount of work that
// does not block, and calls Done. A holder of the lock that needs the object for itself calls Wait.
// The lock must serialize Add and Wait. Once Wait has returned, the group may be destroyed.
class WaitGroup {
 public:
  void Add() { state_.fetch_add(kMember, std::memory_order_relaxed); }
  void Done() {
    if (state_.fetch_sub(kMember) == kMember + kAwaited) FutexWakeAll(state_);
  }

  // After a result of true, the caller sees everything that the threads have written.
  bool is_done() const { return state_.load() < kMember; }
  void Wait() {
    if (is_done()) return;
    state_.fetch_or(kAwaited);
    for (std::uint32_t state = state_.load(); state != kAwaited; state = state_.load()) {
      FutexWait(state_, state, TimePoint::max());
    }
    state_.store(0);
  }

 private:
  static constexpr std::uint32_t kAwaited = 1, kMember = 2;

  std::atomic<std::uint32_t> state_{0};
};

}  // namespace hora
