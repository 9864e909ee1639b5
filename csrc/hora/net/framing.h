// Length-prefixed framing on a byte stream: a 32-bit little-endian length, then that many bytes.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "hora/base/status.h"
#include "hora/net/socket/byte_order.h"

namespace hora {

inline constexpr std::size_t kFrameLengthBytes = sizeof(std::uint32_t);
using FramePrefix = std::array<std::byte, kFrameLengthBytes>;

// Returns the length prefix of `message`, whose size must fit into 32 bits.
inline FramePrefix PrefixOf(std::span<const std::byte> message) {
  FramePrefix prefix;
  StoreLittle(prefix, static_cast<std::uint32_t>(message.size()));
  return prefix;
}

// Reassembles messages from a non-blocking byte stream. Buffers are reused, so the steady state
// does not allocate. Not thread-safe.
class FrameReader {
 public:
  // `error_prefix` starts the error for an oversized frame, e.g. "rank 1 sent a control message".
  FrameReader(std::size_t max_bytes, std::string error_prefix)
      : max_bytes_(max_bytes), error_prefix_(std::move(error_prefix)) {}

  // Returns true once message() is complete. `read(span)` must read into the span and return the
  // number of bytes read, or 0 if no data is available. A length prefix above `max_bytes` sets
  // `status` to kInternal, in this and all later calls.
  template <class Read>
  bool Next(const Read& read, Status& status) {
    if (!Fill(read, prefix_, prefix_received_)) return false;
    const auto length = LoadLittle<std::uint32_t>(prefix_);
    if (length > max_bytes_) {
      status = OversizedError(length);
      return false;
    }
    while (received_ < length) {
      message_.resize(std::min<std::size_t>(length, received_ + kGrowthBytes));
      if (!Fill(read, message_, received_)) return false;
    }
    message_.resize(length);
    prefix_received_ = 0;
    received_ = 0;
    return true;
  }
  std::span<const std::byte> message() const { return message_; }  // valid until the next call

  // Like Next, but swaps the complete message into `message`.
  template <class Read>
  bool Receive(const Read& read, std::vector<std::byte>& message, Status& status) {
    if (!Next(read, status)) return false;
    std::swap(message, message_);
    return true;
  }

 private:
  // The length is untrusted, so the buffer grows at most this far ahead of the received bytes.
  static constexpr std::size_t kGrowthBytes = 64u << 10;

  template <class Read>
  static bool Fill(const Read& read, std::span<std::byte> to, std::size_t& received) {
    while (received < to.size()) {
      const std::size_t count = read(to.subspan(received));
      if (count == 0) return false;
      received += count;
    }
    return true;
  }

  Status OversizedError(std::uint32_t length) const;

  std::size_t max_bytes_;
  FramePrefix prefix_{};
  std::size_t prefix_received_ = 0;
  std::vector<std::byte> message_;
  std::size_t received_ = 0;
  std::string error_prefix_;
};

}  // namespace hora
