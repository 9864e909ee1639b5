// Decides when the silence of a peer causes a warning, and when it counts as a failure.
#pragma once

#include <chrono>
#include <cstdint>

#include "hora/base/clock.h"

namespace hora {

struct SilenceLimits {
  Duration warning = std::chrono::seconds(3);
  Duration timeout = Duration::max();  // by default, silence is never a failure
  // A peer that has not responded yet may still be starting. It gets at least this long.
  Duration start_timeout{};

  bool has_timeout() const { return timeout != Duration::max(); }
  // Returns the time between two heartbeats, and between two calls of SilenceDetector::Tick.
  Duration period() const;
};

// Measures the silence of one peer. Time during which this process was stopped or starved does not
// count. Does no I/O and never blocks. Not thread-safe.
class SilenceDetector {
 public:
  enum class Event : std::uint8_t {
    kNone,
    kSilent,     // the silence has reached the warning limit; reported once per silence
    kRecovered,  // the peer has responded after kSilent
    kTimedOut,   // the peer has failed
  };

  // `clock` must outlive the detector.
  SilenceDetector(const SilenceLimits& limits, const Clock& clock);

  // Call at least once per period. `has_responded` refers to the time since the previous call.
  Event Tick(bool has_responded);
  // Records that the peer has started, so that the start timeout no longer applies.
  void EndStartup() { is_starting_ = false; }

  bool is_silent() const { return is_silent_; }  // between kSilent and kRecovered
  Duration timeout() const;                      // the limit that applies now

 private:
  SilenceLimits limits_;
  const Clock* clock_;
  TimePoint last_tick_;
  Duration silence_;
  bool is_starting_ = true;
  bool is_silent_ = false;
};

}  // namespace hora
