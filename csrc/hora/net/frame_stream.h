// Sends and receives length-prefixed messages over a Channel.
#pragma once

#include <cstddef>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "hora/base/result.h"
#include "hora/net/framing.h"
#include "hora/net/secure/channel.h"

namespace hora {

// A message with its length prefix. Immutable, so that several streams can send the same frame.
using Frame = std::shared_ptr<const std::vector<std::byte>>;

// Makes a frame from a buffer that reserves kFrameLengthBytes before the message.
Frame MakeFrame(std::vector<std::byte> length_and_message);

// Owns the channel. Not thread-safe. No call blocks. Errors are permanent: kPeerFailed if the
// connection is closed, kInternal if a received length prefix exceeds `max_bytes`.
class FrameStream {
 public:
  FrameStream(Channel channel, std::size_t max_bytes);

  int fd() const { return channel_.fd(); }
  const std::string& peer_name() const { return channel_.peer_name(); }

  // Starts sending `frame`; Flush sends what the socket does not accept. Requires !is_sending().
  Status Send(Frame frame);
  Result<bool> Flush();  // returns true when the frame is sent
  bool is_sending() const { return sending_ != nullptr; }

  // Returns the next message, which is valid until the next call, or nullopt if the caller must
  // wait until fd() is readable.
  Result<std::optional<std::span<const std::byte>>> Receive();

 private:
  Channel channel_;
  FrameReader reader_;
  Frame sending_;
  std::size_t sent_ = 0;
};

}  // namespace hora
