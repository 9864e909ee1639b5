// A monotonic clock interface, so that tests can trigger timeouts and stalls without waiting.
#pragma once

#include <atomic>
#include <chrono>

namespace hora {

using TimePoint = std::chrono::steady_clock::time_point;
using Duration = std::chrono::nanoseconds;

constexpr double Seconds(std::chrono::duration<double> duration) { return duration.count(); }

constexpr Duration FromSeconds(double seconds) {
  return std::chrono::duration_cast<Duration>(std::chrono::duration<double>(seconds));
}

class Clock {
 public:
  virtual ~Clock() = default;
  virtual TimePoint Now() const = 0;  // thread-safe
};

class SteadyClock final : public Clock {
 public:
  TimePoint Now() const override { return std::chrono::steady_clock::now(); }
  static const SteadyClock& Instance();
};

inline TimePoint Now() { return SteadyClock::Instance().Now(); }

// A clock for tests that moves only on Advance(). Any thread may read it; one thread advances it.
class ManualClock final : public Clock {
 public:
  TimePoint Now() const override { return TimePoint(Duration(now_ns_.load())); }
  void Advance(Duration by) { now_ns_.fetch_add(by.count()); }

 private:
  std::atomic<Duration::rep> now_ns_{0};
};

}  // namespace hora
