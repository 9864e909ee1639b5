// Measures the bytes that arrive over one link, and the time that they take.
#pragma once

#include <cstddef>
#include <cstdint>

#include "hora/base/clock.h"

namespace hora {

struct LinkTotals {
  int peer = -1;
  std::uint64_t messages = 0;
  std::uint64_t bytes = 0;  // of the payloads on the wire, so that bytes / busy is the link's rate
  Duration busy{};          // the time during which at least one message was on its way
};

// A message is on its way from the time at which it was sent, so a late sender does not make the
// link look slow. The two clocks need not agree: the shortest delay of any announcement counts as
// zero, which also excludes the constant latency of the link. Not thread-safe.
class LinkMeter {
 public:
  explicit LinkMeter(int peer) : totals_{.peer = peer} {}

  // Returns the value that an announcement carries: microseconds, which wrap around.
  static std::uint32_t Timestamp(TimePoint now);

  // Counts an announcement, and returns when it was sent according to this host's clock.
  TimePoint AddMessage(std::uint32_t timestamp, TimePoint now);
  // Counts a part of the payload of a message that has been on its way since `sent`.
  void AddBytes(std::size_t bytes, TimePoint sent, TimePoint now);

  const LinkTotals& totals() const { return totals_; }

 private:
  LinkTotals totals_;
  std::uint32_t offset_us_ = 0;  // between the two clocks, plus the shortest delay
  TimePoint offset_updated_{};
  TimePoint counted_until_{};
};

}  // namespace hora
