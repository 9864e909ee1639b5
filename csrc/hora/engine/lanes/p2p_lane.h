// Point-to-point messages between the ranks of a process set, within and across hosts.
#pragma once

#include <cstdint>
#include <map>
#include <memory>
#include <span>

#include "hora/base/clock.h"
#include "hora/base/mutex.h"
#include "hora/base/status.h"
#include "hora/collectives/p2p/mailbox.h"
#include "hora/engine/resources/process_set_options.h"
#include "hora/observe/time_account.h"
#include "hora/queue/handle.h"

namespace hora {

// Owns the mailbox. The stream to a rank on another host opens with the first send or receive.
// Thread-safe; never blocks.
class P2pLane {
 public:
  // `account` must outlive the lane.
  P2pLane(const ProcessSetOptions& options, GroupAccount& account);

  // The memory must stay valid until the handle is done. Fails with kInvalidArgument for an invalid
  // peer.
  Status Send(int to, std::int32_t tag, std::span<const std::byte> bytes,
              std::shared_ptr<Handle> handle);
  Status Receive(int from, std::int32_t tag, std::span<std::byte> into,
                 std::shared_ptr<Handle> handle, Mailbox::Fit fit);

  // See the methods of Mailbox with these names.
  bool CancelReceive(const Handle& handle, const Status& cause) {
    return mailbox_.CancelReceive(handle.times(), cause);
  }
  void DetachSend(int to, const Handle& handle) { mailbox_.DetachSend(to, handle.times()); }
  Status CancelSend(int to, const Status& cause);  // see Mailbox::Disconnect
  Status CancelReceives(int from, std::int32_t tag, const Status& cause);

  Status Progress() { return mailbox_.Progress(); }
  // Call Tick once NextDeadline has passed. Both methods and Leave require the progress lock.
  TimePoint NextDeadline() const { return left_rank_ends_at_; }
  void Tick(TimePoint now);
  bool NeedsAttention() const { return mailbox_.NeedsAttention(); }
  void ForEachPending(const Mailbox::Visit& visit) const { mailbox_.ForEachPending(visit); }
  bool is_pending() const { return mailbox_.pending() != 0; }
  bool is_sending() const { return mailbox_.unsent() != 0; }

  void Leave(int rank);  // records that `rank` has left the set
  void FailPeer(int rank, const Status& cause) { mailbox_.FailPeer(rank, cause); }
  // Handles the failure of the set. If a torch.distributed group has lost ranks, only the transfers
  // with those ranks fail, as on Gloo. Any other failure closes the lane. Requires the progress
  // lock.
  void Fail(const Status& cause);
  void Close(const Status& cause) { mailbox_.Close(cause); }

 private:
  Status CheckPeer(int peer) const;
  void EnsureStream(int peer);
  void Complete(Handle& handle, Status status, int peer);  // requires the mailbox's lock

  const int rank_;
  const int size_;
  const RankMap global_ranks_;
  const RankMap job_ranks_;
  const bool continues_after_peer_loss_;
  const std::shared_ptr<SendReceipts> receipts_;      // may be null
  const std::shared_ptr<ProcessSetNetwork> network_;  // null on a single host
  GroupAccount& account_;
  Mailbox mailbox_;

  Mutex mutex_;
  std::map<int, NetworkStream*> streams_ HORA_GUARDED_BY(mutex_);  // the mailbox owns them
  int left_rank_ = -1;  // the first rank that has left the set
  TimePoint left_rank_ends_at_ = TimePoint::max();
  bool has_left_rank_ended_ HORA_GUARDED_BY(mutex_) = false;
};

}  // namespace hora
