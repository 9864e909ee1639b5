// Tells a rank when its peers receive the point-to-point messages that it has sent.
#pragma once

#include <atomic>
#include <memory>
#include <vector>

#include "hora/base/clock.h"
#include "hora/net/transport/transport.h"
#include "hora/shm/board.h"
#include "hora/tensor/host_layout.h"

namespace hora {

// A short send completes before its receive is posted, so the sender's next operation also waits
// for the receiver to work through the earlier messages. Gloo spends that time in the sends, each
// with its own timeout. To time out no earlier than Gloo, a *receipt* restarts the timeouts of the
// operations that have begun after this rank's last send. Later sends therefore cannot extend a
// timeout forever.
//
// One object serves all groups of a job. Peers are ranks of the job. Thread-safe; never blocks.
class SendReceipts {
 public:
  // `transport` is null if all ranks share `host`, the board of this host.
  SendReceipts(int rank, HostLayout layout, std::shared_ptr<Board> host, Transport* transport);

  void OnSend(int peer);     // call before a send starts
  void OnReceive(int peer);  // sends a receipt, unless the previous one is very recent

  // Returns when the timeout of an operation starts. That is `began`, or a later receipt.
  TimePoint StartOfTimeout(TimePoint began) const;

 private:
  struct Peer {
    std::atomic<bool> has_posted_receive{false};
    std::atomic<TimePoint> next_receipt{};
  };

  bool IsLocal(int peer) const { return layout_.host_of(peer) == layout_.host_of(rank_); }
  std::atomic<TimePoint>& LastReceiptOf(int local_peer) const;
  void OnWake();

  const int rank_;
  const HostLayout layout_;
  const std::shared_ptr<Board> host_;
  std::vector<Peer> peers_;
  std::atomic<TimePoint> last_send_{TimePoint::max()};
  // The callback uses this pointer, because it may run until the owner's destructor returns.
  Endpoint* endpoint_ = nullptr;
  std::unique_ptr<Endpoint> owner_;
};

}  // namespace hora
