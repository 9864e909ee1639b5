#include "hora/engine/lanes/p2p_lane.h"

#include <algorithm>
#include <utility>

#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/collectives/p2p/shm_stream.h"

namespace hora {
namespace {

// Timeout for the higher rank, which opens the connection. The lower rank waits with backoff.
constexpr Duration kDialTimeout = std::chrono::seconds(3);
constexpr Duration kMinBackoff = std::chrono::milliseconds(1);
constexpr Duration kMaxBackoff = std::chrono::milliseconds(100);

Mailbox::Done CompletionCallback(std::shared_ptr<Handle> handle) {
  return [handle = std::move(handle)](Status status, int peer) {
    handle->Complete(std::move(status), {.source = peer});
  };
}

}  // namespace

P2pLane::P2pLane(const ProcessSetOptions& options)
    : rank_(options.rank),
      size_(options.layout.size()),
      names_(options.names),
      network_(options.network),
      wake_([board = options.board, self = options.layout.local_of(options.rank)] {
        board->flags(self).doorbell.Wake();
      }),
      mailbox_(rank_, size_, names_) {
  const int host = options.layout.host_of(rank_), first = options.layout.first_of(host);
  for (const int peer : options.layout.ranks_of(host)) {
    if (peer == rank_) continue;
    mailbox_.Connect(peer, std::make_unique<ShmStream>(options.board, rank_ - first, peer - first));
  }
}

Status P2pLane::CheckPeer(int peer) const {
  if (peer >= 0 && peer < size_ && peer != rank_) return Status::Ok();
  return Error(
      StatusCode::kInvalidArgument,
      "rank {} cannot send to or receive from rank {}: the peer must be another rank from 0 to {}",
      rank_, peer, size_ - 1);
}

Status P2pLane::Send(int to, std::int32_t tag, std::span<const std::byte> bytes,
                     std::shared_ptr<Handle> handle) {
  if (Status status = CheckPeer(to); !status.ok()) return status;
  EnsureConnecting(to);
  mailbox_.Send(to, tag, bytes, CompletionCallback(std::move(handle)));
  return Status::Ok();
}

Status P2pLane::Receive(int from, std::int32_t tag, std::span<std::byte> into,
                        std::shared_ptr<Handle> handle) {
  if (from == Mailbox::kAnyRank) {
    for (int peer = 0; peer < size_; ++peer) EnsureConnecting(peer);
  } else {
    if (Status status = CheckPeer(from); !status.ok()) return status;
    EnsureConnecting(from);
  }
  mailbox_.Receive(from, tag, into, CompletionCallback(std::move(handle)));
  return Status::Ok();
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

void P2pLane::EnsureConnecting(int peer) {
  if (network_ == nullptr || peer == rank_ || mailbox_.is_connected(peer)) return;
  const std::lock_guard lock(mutex_);
  pending_peers_.insert(peer);
  if (std::exchange(is_connecting_, true)) return;
  connecting_ = std::jthread([this](const std::stop_token& stop) { Connect(stop); });
}

void P2pLane::Connect(const std::stop_token& stop) {
  for (Duration timeout = kMinBackoff; !stop.stop_requested();
       timeout = std::min(2 * timeout, kMaxBackoff)) {
    std::set<int> peers;
    {
      const std::lock_guard lock(mutex_);
      std::erase_if(pending_peers_, [&](int peer) { return mailbox_.is_connected(peer); });
      is_connecting_ = !pending_peers_.empty();
      if (!is_connecting_) return;
      peers = pending_peers_;
    }
    for (const int peer : peers) {
      if (!stop.stop_requested()) TryToConnect(peer, timeout);
    }
  }
}

void P2pLane::TryToConnect(int peer, Duration timeout) {
  const bool dials = peer < rank_;
  const TimePoint deadline = SteadyClock::Instance().Now() + (dials ? kDialTimeout : timeout);
  auto stream = network_->ConnectP2p(peer, deadline, wake_);
  if (stream) mailbox_.Connect(peer, std::move(*stream));
  const std::lock_guard lock(mutex_);
  // Once any rank has left the set, an unreachable peer is assumed to have left too.
  const bool is_unreachable = !stream && stream.error().code() != StatusCode::kTimeout;
  const bool has_left = closed_peers_.contains(peer) || (!closed_peers_.empty() && is_unreachable);
  if (!stream && !has_left) return;  // retry; the operation has its own timeout
  if (has_left) mailbox_.MarkPeerLeft(peer);
  pending_peers_.erase(peer);
  wake_();
}

void P2pLane::Leave(int rank) {
  {
    const std::lock_guard lock(mutex_);
    if (network_ == nullptr || rank == rank_ || !closed_peers_.insert(rank).second) return;
  }
  mailbox_.BeginShutdown();
  // If the rank is not connected, TryToConnect marks it after receiving its earlier messages.
  if (mailbox_.is_connected(rank)) mailbox_.MarkPeerLeft(rank);
}

void P2pLane::Close(const Status& cause) {
  std::jthread connecting;
  {
    const std::lock_guard lock(mutex_);
    connecting = std::move(connecting_);
  }
  connecting = {};
  mailbox_.Close(cause);
}

}  // namespace hora
