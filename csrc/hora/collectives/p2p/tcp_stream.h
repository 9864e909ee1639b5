// A MessageStream over an authenticated channel to a rank on another host.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <vector>

#include "hora/collectives/p2p/message_stream.h"
#include "hora/net/peer_network.h"
#include "hora/net/secure/channel.h"

namespace hora {

// Owns the channel and shares the network. Write copies the bytes that it accepts, because a
// partially sent record may need them after the caller has released its buffer.
class TcpStream final : public MessageStream {
 public:
  // After Arm, the network thread calls `wake` when data arrives.
  TcpStream(Channel channel, std::shared_ptr<PeerNetwork> network, std::function<void()> wake);
  ~TcpStream() override;

  Result<std::size_t> Write(std::span<const std::byte> head,
                            std::span<const std::byte> body) override;
  Result<bool> Flush() override;
  Result<std::size_t> Read(std::span<std::byte> into) override;
  bool can_write() const override;
  bool can_read() const override;
  bool has_left() const override { return false; }  // a closed connection may also mean a crash
  void Arm() override;

 private:
  Channel channel_;
  const std::shared_ptr<PeerNetwork> network_;
  std::vector<std::byte> unsent_;
  std::size_t sent_ = 0;                 // offset into unsent_
  std::atomic<bool> has_unsent_{false};  // in unsent_ or in the channel
  std::atomic<bool> has_unread_{false};  // the channel has buffered bytes from the socket
};

}  // namespace hora
