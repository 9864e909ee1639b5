// The times at which an operation passed its stages on this rank.
#pragma once

#include <atomic>

#include "hora/base/clock.h"

namespace hora {

// The time of an event, which any thread may read. Relaxed, because it publishes no other data.
class EventTime {
 public:
  bool is_set() const { return get() != TimePoint::max(); }
  // Returns TimePoint::max() before the event.
  TimePoint get() const { return time_.load(std::memory_order_relaxed); }
  // Keeps an earlier value.
  void Set(TimePoint time) {
    if (!is_set()) time_.store(time, std::memory_order_relaxed);
  }

 private:
  std::atomic<TimePoint> time_{TimePoint::max()};
};

// Any thread may use the fields. The plain fields are set before the operation is submitted.
struct OperationTimes {
  // Only the operations that the flight recorder keeps have `created` and `completed`.
  bool is_recorded = false;
  TimePoint created{};
  bool is_direct = false;  // see DirectCalls
  // The program may never need the result, so the operation can stall only once it is awaited.
  bool is_speculative = false;
  EventTime awaited;  // a thread began to wait for the operation
  EventTime started;  // its data began to move, or could have
  EventTime completed;
  // All ranks have arrived. A direct call starts before that, any other operation afterwards.
  std::atomic<bool> is_agreed{false};
  std::atomic<bool> is_awaited_by_main_thread{false};

  void Agree(TimePoint now) {
    started.Set(now);
    is_agreed.store(true, std::memory_order_relaxed);
  }
  // Returns the earliest time at which the stall timer may start, or max() if that is not known.
  TimePoint EarliestStallStart() const { return is_speculative ? awaited.get() : TimePoint::min(); }
  // Returns for how long a thread had been waiting at `time`.
  Duration AwaitedUntil(TimePoint time) const {
    const TimePoint since = awaited.get();
    return since < time ? time - since : Duration::zero();
  }
};

}  // namespace hora
