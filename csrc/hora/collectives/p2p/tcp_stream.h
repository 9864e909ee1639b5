// Messages over an authenticated channel, to a rank of another host.
#pragma once

#include <atomic>
#include <functional>
#include <memory>
#include <vector>

#include "hora/collectives/p2p/message_stream.h"
#include "hora/net/peer_network.h"
#include "hora/net/secure/channel.h"

namespace hora {

// Owns the channel, shares the network. What Write takes is copied first: a record may be under way
// that promises bytes which the caller no longer has.
class TcpStream final : public MessageStream {
 public:
  // `wake` is called on the network's thread after Arm.
  TcpStream(Channel channel, std::shared_ptr<PeerNetwork> network, std::function<void()> wake);
  ~TcpStream() override;

  Result<std::size_t> Write(std::span<const std::byte> head,
                            std::span<const std::byte> body) override;
  Result<bool> Flush() override;
  Result<std::size_t> Read(std::span<std::byte> into) override;
  bool can_write() const override;
  bool can_read() const override;
  bool has_left() const override { return false; }  // that its process is gone may mean more
  void Arm() override;

 private:
  Channel channel_;
  const std::shared_ptr<PeerNetwork> network_;
  std::vector<std::byte> unsent_;
  std::size_t sent_ = 0;                 // of these
  std::atomic<bool> has_unsent_{false};  // these, or what the channel holds
  std::atomic<bool> has_unread_{false};  // the channel has bytes that the socket no longer has
};

}  // namespace hora
