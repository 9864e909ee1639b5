// Recognizes that this process was stopped, so that the time does not count against its peers.
#pragma once

#include <algorithm>
#include <chrono>

#include "hora/base/clock.h"

namespace hora {

// Returns whether a timer that was `due` has fired so late that the process cannot have been
// running, as after Ctrl-Z or the migration of a virtual machine.
constexpr bool WasStopped(TimePoint due, TimePoint now) {
  return now > due && now - due > std::chrono::seconds(1);
}

// A deadline that moves by the time during which this process was stopped. The owner sleeps until
// next_check() at most, and calls Check or HasPassed whenever it wakes. Not thread-safe.
class RunningDeadline {
 public:
  explicit RunningDeadline(TimePoint deadline, TimePoint now = Now())
      : deadline_(deadline), last_check_(now) {}

  TimePoint time() const { return deadline_; }
  TimePoint next_check() const { return std::min(deadline_, last_check_ + kCheckInterval); }

  void Check(TimePoint now) {
    if (last_check_ < deadline_ && WasStopped(next_check(), now)) Extend(now - last_check_);
    last_check_ = now;
  }

  bool HasPassed(TimePoint now = Now()) {
    Check(now);
    return now >= deadline_;
  }

  void Extend(Duration by) { deadline_ += std::min(by, TimePoint::max() - deadline_); }

 private:
  static constexpr Duration kCheckInterval = std::chrono::seconds(1);

  TimePoint deadline_;
  TimePoint last_check_;
};

}  // namespace hora
