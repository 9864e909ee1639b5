// The recent calls of a process, from which a reader learns its rate, its steps and its pauses.
#pragma once

#include <array>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>

#include "hora/base/clock.h"
#include "hora/base/mutex.h"

namespace hora {

// Divides the run into numbered intervals. The first call after kMinInterval ends an interval, so
// no timer is needed, and the intervals grow with the pauses between calls. Thread-safe. Add and
// EndInterval never block.
class CallHistory {
 public:
  static constexpr Duration kMinInterval = std::chrono::seconds(2);
  static constexpr std::size_t kIntervals = 256;
  // The recent past covers this time or this number of steps, whichever is longer.
  static constexpr Duration kRecentTime = std::chrono::seconds(30);
  static constexpr std::size_t kRecentSteps = 10;

  // The totals at the start of an interval.
  struct Mark {
    std::uint64_t interval = 0;
    TimePoint time{};
    std::uint64_t calls = 0;
    Duration blocked{};
    Duration waiting{};
  };

  // A pause is the time between two calls. Without calls, all marks and times are those of Start.
  struct Summary {
    Mark first;   // after the first call
    Mark recent;  // the start of the recent past
    std::uint64_t calls = 0;
    TimePoint last_call{};
    Duration step_pause{};  // the longest pause that still recurs; zero if all are insignificant
    Duration longest_pause{};
    Duration longest_recent_pause{};
  };

  // Forgets all calls. No interval ends before the first Start.
  void Start(TimePoint now, Duration blocked, Duration waiting);
  // Counts calls for which all ranks have arrived. Returns whether EndInterval is due.
  bool Add(std::uint64_t calls, TimePoint now);
  void EndInterval(TimePoint now, Duration blocked, Duration waiting);

  std::uint64_t interval() const { return interval_.load(std::memory_order_relaxed); }
  Summary Read(TimePoint now) const;

 private:
  struct Interval {
    Mark start;
    Duration longest_pause{};
  };

  void BeginInterval(TimePoint now, Duration blocked, Duration waiting) HORA_REQUIRES(mutex_);

  std::atomic<std::uint64_t> interval_{0};
  std::atomic<std::uint64_t> calls_{0};
  std::atomic<TimePoint> last_call_{TimePoint()};
  std::atomic<TimePoint> interval_end_{TimePoint::max()};
  std::atomic<Duration> interval_pause_{Duration::zero()};  // the longest of the present interval

  mutable Mutex mutex_;
  Mark first_ HORA_GUARDED_BY(mutex_);
  Duration longest_pause_ HORA_GUARDED_BY(mutex_){};
  // Indexed by number % kIntervals.
  std::array<Interval, kIntervals> intervals_ HORA_GUARDED_BY(mutex_){};
};

}  // namespace hora
