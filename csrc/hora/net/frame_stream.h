// Messages over a channel: each after its length.
#pragma once

#include <array>
#include <cstddef>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "hora/base/result.h"
#include "hora/net/secure/channel.h"

namespace hora {

// A message as it travels, with its length before it. Immutable: one may go to many.
using Frame = std::shared_ptr<const std::vector<std::byte>>;

inline constexpr std::size_t kFrameLengthBytes = 4;  // little-endian
// Makes a frame of what has room for the length before the message.
Frame MakeFrame(std::vector<std::byte> length_and_message);

// Owns the channel. One thread, nothing blocks. Errors are final: kPeerFailed when the other end
// has gone, kInternal when it announces more than `most_bytes`.
class FrameStream {
 public:
  FrameStream(Channel channel, std::size_t most_bytes);

  int fd() const { return channel_.fd(); }
  const std::string& peer_name() const { return channel_.peer_name(); }

  // One frame at a time, as far as the socket takes it at once; the rest by Flush.
  Status Send(Frame frame);
  Result<bool> Flush();  // true when nothing is left
  bool is_sending() const { return sending_ != nullptr; }

  // The next message when it is complete, until the next call; nullopt: not yet, wait until fd is
  // readable.
  Result<std::optional<std::span<const std::byte>>> Receive();

 private:
  Channel channel_;
  const std::size_t most_bytes_;
  Frame sending_;
  std::size_t sent_ = 0;
  std::array<std::byte, kFrameLengthBytes> length_{};
  std::vector<std::byte> message_;
  std::size_t received_ = 0;  // of both
  bool is_read_ = false;      // the message has been handed out
};

}  // namespace hora
