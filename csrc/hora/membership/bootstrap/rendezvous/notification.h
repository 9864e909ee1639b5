// An event that occurs once, and for which threads can wait.
#pragma once

#include <atomic>
#include <cstdint>

#include "hora/base/clock.h"
#include "hora/base/wait.h"

namespace hora::bootstrap {

// Thread-safe. It has no lock, so a forked child may destroy it.
class Notification {
 public:
  void Notify() {
    word_.store(1);
    FutexWakeAll(word_);
  }

  bool HasOccurred() const { return word_.load() != 0; }

  // Returns whether the event has occurred before the timeout.
  bool WaitFor(Duration timeout) {
    const TimePoint deadline = Now() + timeout;
    while (!HasOccurred() && Now() < deadline) FutexWait(word_, 0, deadline);
    return HasOccurred();
  }

 private:
  std::atomic<std::uint32_t> word_{0};
};

}  // namespace hora::bootstrap
