// Estimates how fast one connection sends.
#pragma once

#include <optional>

#include "hora/net/socket/tcp_socket.h"

namespace hora {

// Divides the acknowledged bytes by the time during which the kernel had data to send. Recent
// transfers count more. Does no I/O. Not thread-safe.
class SendRate {
 public:
  // `totals` are those of one socket.
  void Update(const SendTotals& totals) {
    bytes_ += static_cast<double>(totals.acknowledged_bytes - last_.acknowledged_bytes);
    busy_ += totals.busy - last_.busy;
    last_ = totals;
    for (; busy_ > kHistory; busy_ /= 2) bytes_ /= 2;
  }

  // Returns nullopt until the connection has been busy for several of the kernel's timer ticks.
  std::optional<double> BytesPerSecond() const {
    if (busy_ < kMinBusy) return std::nullopt;
    return (bytes_ + 1) / Seconds(busy_);
  }

 private:
  static constexpr Duration kMinBusy = std::chrono::milliseconds(20);
  static constexpr Duration kHistory = std::chrono::milliseconds(500);

  SendTotals last_;
  double bytes_ = 0;
  Duration busy_{};
};

}  // namespace hora
