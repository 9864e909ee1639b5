#include "hora/net/transport/link_meter.h"

#include <algorithm>
#include <chrono>

namespace hora {
namespace {

// The offset grows by 1 µs in this time, which is faster than two clocks drift apart.
constexpr Duration kDriftInterval = std::chrono::milliseconds(5);

}  // namespace

std::uint32_t LinkMeter::Timestamp(TimePoint now) {
  return static_cast<std::uint32_t>(now.time_since_epoch() / std::chrono::microseconds(1));
}

TimePoint LinkMeter::AddMessage(std::uint32_t timestamp, TimePoint now) {
  const std::int64_t drift_us = (now - offset_updated_) / kDriftInterval;
  offset_updated_ += drift_us * kDriftInterval;
  offset_us_ += static_cast<std::uint32_t>(drift_us);
  const std::uint32_t offset_us = Timestamp(now) - timestamp;
  const auto delay_us = static_cast<std::int32_t>(offset_us - offset_us_);
  if (totals_.messages++ != 0 && delay_us >= 0) return now - std::chrono::microseconds(delay_us);
  offset_us_ = offset_us;
  return now;
}

void LinkMeter::AddBytes(std::size_t bytes, TimePoint sent, TimePoint now) {
  totals_.bytes += bytes;
  totals_.busy += now - std::max(sent, counted_until_);
  counted_until_ = now;
}

}  // namespace hora
