// A MessageStream over the transport, to a rank on another host.
#pragma once

#include <atomic>
#include <utility>

#include "hora/collectives/p2p/message_stream.h"
#include "hora/net/transport/peer_messages.h"

namespace hora {

// Each Write is one message, and an empty message ends the stream. Write copies the bytes that it
// accepts, because a canceled send releases its buffer at once.
class NetworkStream final : public MessageStream {
 public:
  NetworkStream(Transport& transport, EndpointOptions options, int peer)
      : messages_(transport, std::move(options), peer) {}

  Result<std::size_t> Write(std::span<const std::byte> head,
                            std::span<const std::byte> body) override;
  Result<bool> Flush() override;
  Result<std::size_t> Read(std::span<std::byte> into) override;
  bool can_write() const override;
  bool can_read() const override;
  bool has_left() const override { return has_left_.load(); }
  void Close() override;

  // Declares that the peer has left a while ago. A peer that has not used the stream sends no end
  // of stream, so the stream ends now if nothing has arrived. Thread-safe.
  void EndIfUnused();

 private:
  PeerMessages messages_;
  PeerMessages::Message unread_;
  std::size_t offset_ = 0;  // into unread_
  std::atomic<bool> has_unread_{false};
  std::atomic<bool> is_flushing_{false};  // the last Flush has returned false
  std::atomic<bool> has_received_{false};
  std::atomic<bool> has_left_{false};
  bool is_closed_ = false;
};

}  // namespace hora
