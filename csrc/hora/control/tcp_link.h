// A Link over an authenticated channel, to the first rank of another host.
#pragma once

#include <atomic>
#include <cstddef>
#include <functional>
#include <memory>
#include <vector>

#include "hora/control/framing.h"
#include "hora/control/link.h"
#include "hora/net/peer_network.h"
#include "hora/net/secure/channel.h"

namespace hora {

// Owns the channel. A closed connection is not an error here: the neighbor may have shut down
// cleanly, and Heartbeats detects a neighbor that has died.
class TcpLink final : public Link {
 public:
  // `neighbor` is a global rank, for error messages. After Arm, `wake` runs on the network thread.
  TcpLink(Channel channel, int neighbor, std::shared_ptr<PeerNetwork> network,
          std::function<void()> wake);
  ~TcpLink() override;

  Status Send(std::span<const std::byte> frame, bool urgent) override;
  bool Flush() override;
  bool Receive(std::vector<std::byte>& frame) override;
  bool NeedsAttention() const override;
  void Arm() override;
  const Status& status() const override { return status_; }

 private:
  std::size_t ReadSome(std::span<std::byte> to);
  void Disconnect(const Status& cause);

  Channel channel_;
  const int neighbor_;
  const std::shared_ptr<PeerNetwork> network_;
  UnsentBytes unsent_;
  std::atomic<bool> has_unsent_{false};
  std::atomic<bool> has_unread_{false};  // the channel has buffered received bytes
  std::atomic<bool> closed_{false};      // nothing more is sent or received
  FrameReader reader_;
  Status status_;
};

}  // namespace hora
