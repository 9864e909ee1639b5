#include "hora/net/transport/silence_detector.h"

#include <algorithm>
#include <utility>

namespace hora {

Duration SilenceLimits::period() const {
  constexpr int kHeartbeatsPerLimit = 4;
  return std::min(warning, timeout) / kHeartbeatsPerLimit + Duration(1);
}

// The peer's first heartbeat takes a round trip longer than the others, so it gets one more period.
SilenceDetector::SilenceDetector(const SilenceLimits& limits, const Clock& clock)
    : limits_(limits), clock_(&clock), last_tick_(clock.Now()), silence_(-limits.period()) {}

Duration SilenceDetector::timeout() const {
  return is_starting_ ? std::max(limits_.timeout, limits_.start_timeout) : limits_.timeout;
}

SilenceDetector::Event SilenceDetector::Tick(bool has_responded) {
  const TimePoint now = clock_->Now();
  const Duration elapsed = now - std::exchange(last_tick_, now);
  if (has_responded) {
    EndStartup();
    silence_ = Duration::zero();
    return std::exchange(is_silent_, false) ? Event::kRecovered : Event::kNone;
  }
  // A late tick counts as one period, because this process was not running for the rest.
  silence_ += std::min(elapsed, limits_.period());
  if (silence_ >= timeout()) return Event::kTimedOut;
  if (silence_ < limits_.warning || std::exchange(is_silent_, true)) return Event::kNone;
  return Event::kSilent;
}

}  // namespace hora
