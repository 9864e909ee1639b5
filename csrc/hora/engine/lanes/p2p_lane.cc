#include "hora/engine/lanes/p2p_lane.h"

#include <utility>

#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/rank_loss.h"
#include "hora/collectives/p2p/shm_stream.h"

namespace hora {
namespace {

// The notice that a rank has left may overtake its last message, which takes another connection.
constexpr Duration kLastMessageDelay = std::chrono::seconds(2);

OperationTimes* StartRecording(Handle& handle) {
  OperationTimes& times = handle.times();
  times.is_recorded = true;
  times.created = Now();
  return &times;
}

}  // namespace

P2pLane::P2pLane(const ProcessSetOptions& options, GroupAccount& account)
    : rank_(options.rank),
      size_(options.layout.size()),
      global_ranks_(options.global_ranks),
      job_ranks_(options.job_ranks),
      continues_after_peer_loss_(options.config.group.is_torch_group),
      receipts_(options.resources.receipts),
      network_(options.network),
      account_(account),
      mailbox_(rank_, size_, global_ranks_,
               [board = options.board] { return board->abort_status(); }) {
  const int host = options.layout.host_of(rank_), first = options.layout.first_of(host);
  for (const int peer : options.layout.ranks_of(host)) {
    if (peer == rank_) continue;
    mailbox_.Connect(peer, std::make_unique<ShmStream>(options.board, rank_ - first, peer - first));
  }
}

Status P2pLane::CheckPeer(int peer) const {
  if (peer >= 0 && peer < size_) return Status::Ok();
  return Error(
      StatusCode::kInvalidArgument,
      "rank {} cannot send to or receive from rank {}: the peer must be a rank from 0 to {}", rank_,
      peer, size_ - 1);
}

Status P2pLane::Send(int to, std::int32_t tag, std::span<const std::byte> bytes,
                     std::shared_ptr<Handle> handle) {
  if (Status status = CheckPeer(to); !status.ok()) return status;
  EnsureStream(to);
  if (receipts_ != nullptr && to != rank_) receipts_->OnSend(job_ranks_.Of(to));
  OperationTimes* const times = StartRecording(*handle);
  auto done = [this, handle = std::move(handle)](Status status, int peer) {
    Complete(*handle, std::move(status), peer);
  };
  mailbox_.Send(to, tag, bytes, std::move(done), times);
  return Status::Ok();
}

Status P2pLane::Receive(int from, std::int32_t tag, std::span<std::byte> into,
                        std::shared_ptr<Handle> handle, Mailbox::Fit fit) {
  if (from == Mailbox::kAnyRank) {
    for (int peer = 0; peer < size_; ++peer) EnsureStream(peer);
  } else {
    if (Status status = CheckPeer(from); !status.ok()) return status;
    EnsureStream(from);
  }
  OperationTimes* const times = StartRecording(*handle);
  const auto done = [this, handle = std::move(handle)](Status status, int peer) {
    const bool has_arrived = status.ok();
    Complete(*handle, std::move(status), peer);
    if (has_arrived && peer != rank_ && receipts_ != nullptr)
      receipts_->OnReceive(job_ranks_.Of(peer));
  };
  mailbox_.Receive(from, tag, into, done, fit, times);
  return Status::Ok();
}

void P2pLane::Complete(Handle& handle, Status status, int peer) {
  const OperationTimes& times = handle.times();
  if (status.ok()) account_.AddMessage(peer, times.AwaitedUntil(times.started.get()), Now());
  handle.Complete(std::move(status), {.source = peer});
}

Status P2pLane::CancelSend(int to, const Status& cause) {
  Status status = CheckPeer(to);
  if (status.ok()) mailbox_.Disconnect(to, cause);
  return status;
}

Status P2pLane::CancelReceives(int from, std::int32_t tag, const Status& cause) {
  Status status = from == Mailbox::kAnyRank ? Status::Ok() : CheckPeer(from);
  if (status.ok()) mailbox_.CancelReceives(from, tag, cause);
  return status;
}

void P2pLane::EnsureStream(int peer) {
  if (network_ == nullptr || peer == rank_ || mailbox_.is_connected(peer)) return;
  const MutexLock lock(mutex_);
  if (streams_.contains(peer)) return;
  std::unique_ptr<NetworkStream> stream = network_->MakeStream(peer);
  if (has_left_rank_ended_ && peer == left_rank_) stream->EndIfUnused();
  streams_[peer] = stream.get();
  mailbox_.Connect(peer, std::move(stream));
}

void P2pLane::Leave(int rank) {
  if (network_ == nullptr || left_rank_ >= 0) return;
  left_rank_ = rank;
  left_rank_ends_at_ = Now() + kLastMessageDelay;
  mailbox_.BeginShutdown();
}

void P2pLane::Fail(const Status& cause) {
  if (!continues_after_peer_loss_ || !IsLossOfOtherRanks(cause, global_ranks_.Of(rank_)))
    return Close(cause);
  for (int peer = 0; peer < size_; ++peer) {
    if (cause.ranks().Contains(global_ranks_.Of(peer))) mailbox_.FailPeer(peer, cause);
  }
  mailbox_.BeginShutdown();  // no further abort will report a lost connection
  if (left_rank_ >= 0) Tick(TimePoint::max());
}

void P2pLane::Tick(TimePoint now) {
  if (now < left_rank_ends_at_) return;
  left_rank_ends_at_ = TimePoint::max();
  const MutexLock lock(mutex_);
  has_left_rank_ended_ = true;
  if (const auto found = streams_.find(left_rank_); found != streams_.end()) {
    found->second->EndIfUnused();
  }
}

}  // namespace hora
