// Point-to-point messages between the ranks of a process set, within and across hosts.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <set>
#include <span>
#include <stop_token>
#include <thread>

#include "hora/base/clock.h"
#include "hora/base/status.h"
#include "hora/base/thread_annotations.h"
#include "hora/collectives/p2p/mailbox.h"
#include "hora/engine/process_set_options.h"
#include "hora/queue/handle.h"

namespace hora {

// Owns the mailbox. Ranks on this host are connected at construction. Ranks on other hosts are
// connected on demand, by a thread that exits once no connection is pending. Thread-safe; only
// Close blocks.
class P2pLane {
 public:
  explicit P2pLane(const ProcessSetOptions& options);

  // The memory must stay valid until the handle is done. Fails with kInvalidArgument for an invalid
  // peer.
  Status Send(int to, std::int32_t tag, std::span<const std::byte> bytes,
              std::shared_ptr<Handle> handle);
  Status Receive(int from, std::int32_t tag, std::span<std::byte> into,
                 std::shared_ptr<Handle> handle);

  Status CancelSend(int to, const Status& cause);  // see Mailbox::Disconnect
  Status CancelReceives(int from, std::int32_t tag, const Status& cause);

  Status Progress() { return mailbox_.Progress(); }
  bool NeedsAttention() const { return mailbox_.NeedsAttention(); }
  void Arm() const { mailbox_.Arm(); }
  bool is_pending() const { return mailbox_.pending() != 0; }
  bool is_sending() const { return mailbox_.unsent() != 0; }

  void Leave(int rank);  // records that `rank` has left the set
  void Close(const Status& cause);

 private:
  Status CheckPeer(int peer) const;
  void EnsureConnecting(int peer);
  void Connect(const std::stop_token& stop);
  void TryToConnect(int peer, Duration timeout);

  const int rank_;
  const int size_;
  const RankMap names_;
  const std::shared_ptr<ProcessSetNetwork> network_;  // null on a single host
  const std::function<void()> wake_;
  Mailbox mailbox_;

  std::mutex mutex_;
  std::set<int> pending_peers_ HORA_GUARDED_BY(mutex_);  // peers not yet connected
  std::set<int> closed_peers_ HORA_GUARDED_BY(mutex_);   // peers that have left the set
  bool is_connecting_ HORA_GUARDED_BY(mutex_) = false;   // the connecting thread is running
  std::jthread connecting_ HORA_GUARDED_BY(mutex_);
};

}  // namespace hora
