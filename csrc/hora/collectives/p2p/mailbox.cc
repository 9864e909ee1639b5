#include "hora/collectives/p2p/mailbox.h"

#include <algorithm>
#include <array>
#include <cstring>
#include <iterator>
#include <utility>

#include "hora/base/format.h"

namespace hora {
namespace {

// Bytes transferred with one peer before the next peer is served.
constexpr std::uint64_t kP2pBytesPerTurn = 1u << 20;
// Growth step of an unexpected message's buffer, so that a corrupt length cannot exhaust memory.
constexpr std::size_t kBufferGrowthBytes = 64u << 10;

void MarkAgreed(OperationTimes* times) {
  if (times != nullptr && !times->started.is_set()) times->Agree(Now());
}

}  // namespace

Mailbox::Mailbox(int rank, int size, RankMap global_ranks, std::function<Status()> group_status)
    : rank_(rank),
      global_ranks_(std::move(global_ranks)),
      group_status_(std::move(group_status)),
      peers_(static_cast<std::size_t>(size)) {}

void Mailbox::Connect(int peer, std::unique_ptr<MessageStream> stream) {
  const MutexLock lock(mutex_);
  At(peer).stream = std::move(stream);
  At(peer).is_connected.store(true);
  UpdatePollFlags(peer);
}

void Mailbox::Send(int to, std::int32_t tag, std::span<const std::byte> bytes, Done done,
                   OperationTimes* times) {
  const MutexLock lock(mutex_);
  if (!closed_.ok()) return done(closed_, to);
  if (to == rank_) {
    SendToSelf(tag, bytes);
    MarkAgreed(times);
    return done(Status::Ok(), to);
  }
  // The stream would still accept a short message.
  const Peer& peer = At(to);
  if ((peer.has_left && !peer.failure.ok()) ||
      (is_shutting_down_ && peer.stream != nullptr && peer.stream->has_left())) {
    return done(PeerLeftError("send it a message", tag, to), to);
  }
  pending_.fetch_add(1);
  unsent_.fetch_add(1);
  At(to).outgoing.push_back({.header = {.bytes = bytes.size(), .tag = tag, .kind = Kind::kMessage},
                             .bytes = bytes,
                             .done = std::move(done),
                             .times = times});
  // A stream error is reported by the next Progress.
  if (At(to).outgoing.size() == 1 || peer.outgoing.front().header.is_control())
    static_cast<void>(ProgressPeer(to));
  UpdatePollFlags(to);
}

// Needs no credit, because the thread that would wait for it may be the one that receives.
void Mailbox::SendToSelf(std::int32_t tag, std::span<const std::byte> bytes) {
  const Header header{.bytes = bytes.size(), .tag = tag, .kind = Kind::kMessage};
  const std::optional<PostedReceive> receive = TakePostedReceive(rank_, tag);
  if (!receive) {
    At(rank_).unexpected.push_back({header, next_sequence_++, {bytes.begin(), bytes.end()}});
    return;
  }
  if (receive->Accepts(header) && !bytes.empty()) {
    std::memmove(receive->into.data(), bytes.data(), bytes.size());
  }
  Deliver(*receive, header, rank_);
  UpdatePollFlagsOf(receive->from);
}

void Mailbox::Receive(int from, std::int32_t tag, std::span<std::byte> into, Done done, Fit fit,
                      OperationTimes* times) {
  const MutexLock lock(mutex_);
  if (!closed_.ok()) return done(closed_, from);
  pending_.fetch_add(1);
  PostedReceive posted{
      .from = from, .tag = tag, .into = into, .fit = fit, .done = std::move(done), .times = times};
  if (MatchUnexpected(posted)) return;
  posted_.push_back(std::move(posted));
  const int size = static_cast<int>(peers_.size());
  for (int peer = 0; peer < size; ++peer) {
    if (peer == rank_ || (from != kAnyRank && from != peer)) continue;
    static_cast<void>(ProgressPeer(peer));
    UpdatePollFlags(peer);
  }
}

bool Mailbox::CancelReceive(const OperationTimes& times, const Status& cause) {
  const MutexLock lock(mutex_);
  const auto found = std::ranges::find(posted_, &times, &PostedReceive::times);
  if (found == posted_.end()) return false;
  const PostedReceive receive = std::move(*found);
  posted_.erase(found);
  Complete(receive.done, cause, receive.from);
  UpdatePollFlagsOf(receive.from);
  return true;
}

void Mailbox::DetachSend(int to, const OperationTimes& times) {
  const MutexLock lock(mutex_);
  for (std::list<Outgoing>* sends : {&At(to).flow.offered, &At(to).outgoing}) {
    const auto found = std::ranges::find(*sends, &times, &Outgoing::times);
    if (found == sends->end()) continue;
    found->copy = std::vector(found->bytes.begin(), found->bytes.end());
    found->bytes = found->copy;
  }
}

void Mailbox::CancelReceives(int from, std::int32_t tag, const Status& cause) {
  const MutexLock lock(mutex_);
  std::erase_if(posted_, [&](const PostedReceive& op) HORA_REQUIRES(mutex_) {
    const bool matches =
        op.tag == tag && (op.from == from || op.from == kAnyRank || from == kAnyRank);
    if (matches) Complete(op.done, cause, op.from);
    return matches;
  });
  for (int peer = 0; peer < static_cast<int>(peers_.size()); ++peer) {
    std::optional<PostedReceive>& begun = At(peer).incoming.receive;
    if (begun && begun->from == from && begun->tag == tag) {
      Complete(std::exchange(begun, std::nullopt)->done, cause, peer);
      DisconnectLocked(peer, cause);
    }
    const auto cancel = [&](const PostedReceive& op) HORA_REQUIRES(mutex_) {
      const bool matches = op.from == from && op.tag == tag;
      if (matches) Complete(op.done, cause, peer);
      return matches;
    };
    if (At(peer).flow.accepted.remove_if(cancel) > 0) DisconnectLocked(peer, cause);
    UpdatePollFlags(peer);
  }
}

void Mailbox::Disconnect(int peer, const Status& cause) {
  const MutexLock lock(mutex_);
  DisconnectLocked(peer, cause);
  UpdatePollFlags(peer);
}

void Mailbox::DisconnectLocked(int rank, const Status& cause) {
  Peer& peer = At(rank);
  if (peer.disconnect_cause.ok()) peer.disconnect_cause = cause;
  if (peer.stream != nullptr) peer.stream->Close();
  peer.is_closed = peer.has_left = true;
  FailSends(rank);
  FailReceives(rank);
}

// Matches `posted` with the oldest unexpected message of its source and tag; false if none exists.
bool Mailbox::MatchUnexpected(PostedReceive& posted) {
  int from = kAnyRank;
  std::list<UnexpectedMessage>::iterator first;
  for (int peer = 0; peer < static_cast<int>(peers_.size()); ++peer) {
    if (posted.from != kAnyRank && posted.from != peer) continue;
    std::list<UnexpectedMessage>& unexpected = At(peer).unexpected;
    const auto found = std::ranges::find_if(
        unexpected, [&](const UnexpectedMessage& entry) { return entry.header.tag == posted.tag; });
    if (found == unexpected.end() || (from != kAnyRank && first->sequence < found->sequence))
      continue;
    from = peer;
    first = found;
  }
  if (from == kAnyRank) return false;
  MarkAgreed(posted.times);
  Peer& peer = At(from);
  if (first->header.kind == Kind::kOffer) {
    SendControl(from, Kind::kAccept, first->offer);
    peer.flow.accepted.push_back(std::move(posted));
    peer.unexpected.erase(first);
    static_cast<void>(ProgressPeer(from));
    UpdatePollFlags(from);
    return true;
  }
  if (from != rank_) ReturnCredit(from, first->header);
  const bool is_complete = !peer.incoming.is_buffered || first != std::prev(peer.unexpected.end());
  const std::vector<std::byte> bytes = std::move(first->bytes);
  const Header header = first->header;
  peer.unexpected.erase(first);
  if (posted.Accepts(header)) std::copy(bytes.begin(), bytes.end(), posted.into.begin());
  if (is_complete) {
    Deliver(posted, header, from);
  } else {  // read the rest directly into the receive buffer
    peer.incoming.is_buffered = false;
    peer.incoming.receive = std::move(posted);
  }
  if (!is_complete || !peer.outgoing.empty()) static_cast<void>(ProgressPeer(from));
  UpdatePollFlags(from);
  return true;
}

bool Mailbox::NeedsInput(int peer) const {
  if (!At(peer).flow.offered.empty() || !At(peer).flow.accepted.empty()) return true;
  return std::ranges::any_of(posted_, [&](const PostedReceive& entry) {
    return entry.from == peer || entry.from == kAnyRank;
  });
}

std::optional<Mailbox::PostedReceive> Mailbox::TakePostedReceive(int peer, std::int32_t tag) {
  const auto found = std::ranges::find_if(posted_, [&](const PostedReceive& entry) {
    return (entry.from == peer || entry.from == kAnyRank) && entry.tag == tag;
  });
  if (found == posted_.end()) return std::nullopt;
  MarkAgreed(found->times);
  std::optional<PostedReceive> receive = std::move(*found);
  posted_.erase(found);
  return receive;
}

bool Mailbox::MatchPostedReceive(int peer) {
  Incoming& message = At(peer).incoming;
  message.receive = TakePostedReceive(peer, message.header.tag);
  return message.receive.has_value();
}

Status Mailbox::ProgressPeer(int rank) {
  Peer& peer = At(rank);
  bool is_drained = peer.is_closed;
  if (peer.stream != nullptr && !peer.is_closed) {
    // Must be loaded before the last bytes are read.
    const bool has_left = peer.stream->has_left() || !peer.failure.ok();
    Status status = WriteOutgoing(rank);
    for (bool more = status.ok(); more;) {
      const Result<bool> received = ReadIncoming(rank);
      if (!received) status = received.error();
      more = received && *received;
    }
    if (status.ok() && !peer.outgoing.empty() && peer.outgoing.front().header.is_control()) {
      status = WriteOutgoing(rank);  // the receive that has caused it may be the last one
    }
    if (!status.ok()) {
      // The liveness monitor reports whether the peer died.
      peer.is_closed = is_drained = true;
      peer.has_left = peer.has_left || is_shutting_down_;
      if (status.code() != StatusCode::kPeerFailed) return status;
      // A refused connection may mean that the peer has shut down normally.
      if (peer.failure.ok() && status.reason() == ErrorReason::kPeerExited) {
        peer.failure =
            Error(status, "rank {} has lost its connection with rank {}: {}",
                  global_ranks_.Of(rank_), global_ranks_.Of(rank), status.message())
                .WithReason(ErrorReason::kPeerExited, RankSet::Of(global_ranks_.Of(rank)));
      }
    }
    peer.has_left = peer.has_left || has_left;
    is_drained =
        is_drained || (has_left && !peer.incoming.waits_in_stream() && !peer.stream->can_read());
    if (has_left) FailSends(rank);
  }
  if (peer.has_left && is_drained) {
    peer.is_closed = true;
    FailSends(rank);
    FailReceives(rank);
  }
  return Status::Ok();
}

Status Mailbox::WriteOutgoing(int rank) {
  Peer& peer = At(rank);
  for (std::uint64_t turn_bytes = 0; !peer.outgoing.empty();) {
    const Result<bool> is_written = WriteFirst(peer, turn_bytes);
    Outgoing& first = peer.outgoing.front();
    // The messages of a peer that has failed can still be received.
    if (!is_written && !first.header.is_control()) return is_written.error();
    if (is_written && !*is_written) return Status::Ok();
    if (first.header.kind == Kind::kOffer) {
      first.offer = peer.flow.sent_offers++;
      peer.flow.offered.splice(peer.flow.offered.end(), peer.outgoing, peer.outgoing.begin());
      continue;
    }
    MarkAgreed(first.times);
    const Done done = std::move(first.done);
    peer.outgoing.pop_front();
    if (done) Complete(done, Status::Ok(), rank, &unsent_);
  }
  return Status::Ok();
}

// Returns whether all of the first outgoing entry has left.
Result<bool> Mailbox::WriteFirst(Peer& peer, std::uint64_t& turn_bytes) {
  Outgoing& first = peer.outgoing.front();
  Kind& kind = first.header.kind;
  if (first.written == 0 && (kind == Kind::kMessage || kind == Kind::kOffer)) {
    kind = peer.flow.used_credit + first.header.credit() <= kCreditBytes ? Kind::kMessage
                                                                         : Kind::kOffer;
  }
  const auto header = std::as_bytes(std::span(&first.header, 1));
  const auto body = kind == Kind::kOffer ? first.bytes.first(0) : first.bytes;
  while (first.written < header.size() + body.size()) {
    if (turn_bytes >= kP2pBytesPerTurn) return false;
    const std::size_t header_offset = std::min<std::uint64_t>(first.written, header.size());
    const Result<std::size_t> taken = peer.stream->Write(
        header.subspan(header_offset), body.subspan(first.written - header_offset));
    if (!taken) return Fail(taken.error());
    if (*taken == 0) {
      first.was_blocked = true;
      return false;
    }
    if (first.was_blocked && kind != Kind::kOffer) MarkAgreed(first.times);
    if (first.written == 0 && kind == Kind::kMessage)
      peer.flow.used_credit += first.header.credit();
    first.written += *taken;
    turn_bytes += *taken;
  }
  return peer.stream->Flush();
}

void Mailbox::SendControl(int rank, Kind kind, std::uint64_t value) {
  if (At(rank).is_closed) return;
  At(rank).outgoing.push_back({.header = {.bytes = value, .tag = 0, .kind = kind}});
}

void Mailbox::ReturnCredit(int rank, const Header& header) {
  std::uint64_t& credit = At(rank).flow.free_credit;
  credit += header.credit();
  if (credit >= kCreditBytes / 8) SendControl(rank, Kind::kCredit, std::exchange(credit, 0));
}

Result<bool> Mailbox::ReadIncoming(int rank) {
  Peer& peer = At(rank);
  Incoming& message = peer.incoming;
  if (!message.has_header()) {
    if (!NeedsInput(rank) && peer.flow.used_credit < kCreditBytes / 4) return false;
    const auto header = std::as_writable_bytes(std::span(&message.header, 1));
    const Result<std::size_t> got = peer.stream->Read(header.subspan(message.header_bytes));
    if (!got) return Fail(got.error());
    message.header_bytes += *got;
    if (!message.has_header()) return *got != 0;
    message.arrived = 0;
    if (Status status = HandleHeader(rank); !status.ok()) return Fail(std::move(status));
    if (!message.has_header()) return true;
  }
  if (!message.waits_in_stream()) return ReadPayload(rank);
  if (MatchPostedReceive(rank)) {
    ReturnCredit(rank, message.header);
  } else {
    if (!NeedsInput(rank)) return false;
    peer.unexpected.push_back({.header = message.header, .sequence = next_sequence_++});
    message.is_buffered = true;
  }
  return ReadPayload(rank);
}

// Consumes the header unless a payload follows.
Status Mailbox::HandleHeader(int rank) {
  Peer& peer = At(rank);
  const Header& header = peer.incoming.header;
  if (header.kind == Kind::kMessage) return Status::Ok();
  if (header.kind == Kind::kPayload && !peer.flow.accepted.empty()) {
    peer.incoming.receive = std::move(peer.flow.accepted.front());
    peer.flow.accepted.pop_front();
    return Status::Ok();
  }
  peer.incoming.header_bytes = 0;
  const auto offer = std::ranges::find(peer.flow.offered, header.bytes, &Outgoing::offer);
  if (header.kind == Kind::kOffer) {
    const std::uint64_t number = peer.flow.received_offers++;
    if (MatchPostedReceive(rank)) {
      peer.flow.accepted.push_back(*std::exchange(peer.incoming.receive, std::nullopt));
      SendControl(rank, Kind::kAccept, number);
    } else {
      peer.unexpected.push_back({header, next_sequence_++, {}, number});
    }
  } else if (header.kind == Kind::kAccept && offer != peer.flow.offered.end()) {
    MarkAgreed(offer->times);
    offer->header.kind = Kind::kPayload;
    offer->written = 0;
    peer.outgoing.splice(peer.outgoing.end(), peer.flow.offered, offer);
  } else if (header.kind == Kind::kCredit && header.bytes <= peer.flow.used_credit) {
    peer.flow.used_credit -= header.bytes;
  } else if (header.kind != Kind::kAccept || !peer.has_left) {  // FailSends has removed the offer
    return Error(StatusCode::kInternal, "rank {} has sent an invalid message header (kind {})",
                 global_ranks_.Of(rank), static_cast<std::uint32_t>(header.kind));
  }
  return Status::Ok();
}

Result<bool> Mailbox::ReadPayload(int rank) {
  Peer& peer = At(rank);
  Incoming& message = peer.incoming;
  std::array<std::byte, 4096> discarded;
  for (std::uint64_t turn_bytes = 0; message.arrived < message.header.bytes;) {
    const std::uint64_t missing = message.header.bytes - message.arrived;
    std::span<std::byte> to;
    if (message.is_buffered) {
      std::vector<std::byte>& bytes = peer.unexpected.back().bytes;
      bytes.resize(message.arrived + std::min<std::uint64_t>(missing, kBufferGrowthBytes));
      to = std::span(bytes).subspan(message.arrived);
    } else if (message.receive->Accepts(message.header)) {
      to = message.receive->into.subspan(message.arrived, missing);
    } else {
      to = std::span(discarded).first(std::min<std::uint64_t>(missing, discarded.size()));
    }
    const Result<std::size_t> got = peer.stream->Read(to);
    if (!got) return Fail(got.error());
    message.arrived += *got;
    if (message.is_buffered) peer.unexpected.back().bytes.resize(message.arrived);
    turn_bytes += *got;
    if (*got == 0 || turn_bytes >= kP2pBytesPerTurn) break;
  }
  if (message.arrived < message.header.bytes) return false;
  message.header_bytes = 0;
  if (!std::exchange(message.is_buffered, false)) {
    Deliver(*std::exchange(message.receive, std::nullopt), message.header, rank);
  }
  return true;
}

void Mailbox::Deliver(const PostedReceive& receive, const Header& header, int rank) {
  Status status;
  if (!receive.Accepts(header)) {
    status =
        Error(StatusCode::kMismatch,
              "size mismatch: rank {} sent {} bytes with tag {}, but the receive tensor on rank {} "
              "has {} bytes; both tensors must have the same shape and dtype",
              global_ranks_.Of(rank), header.bytes, receive.tag, global_ranks_.Of(rank_),
              receive.into.size());
  }
  Complete(receive.done, std::move(status), rank);
}

void Mailbox::FailSends(int rank) {
  At(rank).outgoing.splice(At(rank).outgoing.begin(), At(rank).flow.offered);
  for (const Outgoing& op : std::exchange(At(rank).outgoing, {})) {
    if (!op.done) continue;
    Complete(op.done, PeerLeftError("send it a message", op.header.tag, rank), rank, &unsent_);
  }
}

void Mailbox::FailReceives(int rank) {
  Peer& peer = At(rank);
  if (peer.incoming.receive)
    posted_.push_front(std::move(*std::exchange(peer.incoming.receive, std::nullopt)));
  if (std::exchange(peer.incoming.is_buffered, false)) peer.unexpected.pop_back();
  for (PostedReceive& op : std::exchange(peer.flow.accepted, {})) posted_.push_front(std::move(op));
  peer.unexpected.remove_if([](const auto& each) { return each.header.kind == Kind::kOffer; });
  const bool is_last = std::ranges::all_of(
      peers_, [&](const Peer& other) { return &other == &At(rank_) || other.is_closed; });
  std::erase_if(posted_, [&](const PostedReceive& op) HORA_REQUIRES(mutex_) {
    const bool fails = op.from == rank || (op.from == kAnyRank && is_last);
    if (fails) Complete(op.done, PeerLeftError("receive its message", op.tag, rank), rank);
    return fails;
  });
}

Status Mailbox::PeerLeftError(std::string_view action, std::int32_t tag, int rank) const {
  if (const Status& cause = At(rank).disconnect_cause; !cause.ok()) {
    return Error(cause, "{}. Rank {} has closed its connection to rank {}; create a new group",
                 cause.message(), global_ranks_.Of(rank_), global_ranks_.Of(rank));
  }
  Status own = At(rank).failure;
  if (own.ok()) {
    own = Error(StatusCode::kShutDown, "rank {} has left before rank {} could {} with tag {}",
                global_ranks_.Of(rank), global_ranks_.Of(rank_), action, tag);
  }
  const Status first = group_status_ ? group_status_() : Status::Ok();
  if (first.ok()) return own;
  if (first.reason() != ErrorReason::kPeerExited ||
      first.ranks().Contains(global_ranks_.Of(rank))) {
    return first;
  }
  RankSet ranks = first.ranks();
  ranks.Add(own.ranks());
  return Error(first, "{}. Before that, {}", own.message(), first.message())
      .WithReason(first.reason(), std::move(ranks));
}

void Mailbox::Complete(const Done& done, Status status, int peer,
                       std::atomic<std::size_t>* extra_counter) {
  pending_.fetch_sub(1);
  if (extra_counter != nullptr) extra_counter->fetch_sub(1);
  done(std::move(status), peer);
}

void Mailbox::UpdatePollFlags(int rank) {
  Peer& peer = At(rank);
  const bool is_open = peer.stream != nullptr && !peer.is_closed;
  peer.sends.store(is_open && !peer.outgoing.empty());
  peer.receives.store(is_open &&
                      (peer.incoming.receive || peer.incoming.is_buffered || NeedsInput(rank)));
}

void Mailbox::UpdatePollFlagsOf(int from) {
  if (from != kAnyRank) return UpdatePollFlags(from);
  for (int peer = 0; peer < static_cast<int>(peers_.size()); ++peer) UpdatePollFlags(peer);
}

Status Mailbox::Progress() {
  if (pending_.load() == 0) return Status::Ok();
  const MutexLock lock(mutex_);
  for (int peer = 0; peer < static_cast<int>(peers_.size()); ++peer) {
    if (!At(peer).sends.load() && !At(peer).receives.load()) continue;
    if (Status status = ProgressPeer(peer); !status.ok()) return status;
    UpdatePollFlags(peer);
  }
  return Status::Ok();
}

void Mailbox::ForEachPending(const Visit& visit) const {
  if (pending_.load() == 0) return;
  const MutexLock lock(mutex_);
  for (const PostedReceive& op : posted_) {
    if (op.times != nullptr) visit(false, op.from, op.tag, *op.times);
  }
  for (int peer = 0; peer < static_cast<int>(peers_.size()); ++peer) {
    const std::optional<PostedReceive>& begun = At(peer).incoming.receive;
    if (begun && begun->times != nullptr) visit(false, peer, begun->tag, *begun->times);
    for (const PostedReceive& op : At(peer).flow.accepted) {
      if (op.times != nullptr) visit(false, peer, op.tag, *op.times);
    }
    for (const std::list<Outgoing>* sends : {&At(peer).flow.offered, &At(peer).outgoing}) {
      for (const Outgoing& op : *sends) {
        if (op.times != nullptr) visit(true, peer, op.header.tag, *op.times);
      }
    }
  }
}

bool Mailbox::NeedsAttention() const {
  if (pending_.load() == 0) return false;
  return std::ranges::any_of(peers_, [](const Peer& peer) {
    const bool sends = peer.sends.load(), receives = peer.receives.load();
    return (sends && peer.stream->can_write()) || (receives && peer.stream->can_read()) ||
           ((sends || receives) && peer.stream->has_left());
  });
}

void Mailbox::BeginShutdown() {
  const MutexLock lock(mutex_);
  is_shutting_down_ = true;
  for (int peer = 0; peer < static_cast<int>(peers_.size()); ++peer) {
    if (!At(peer).is_closed || At(peer).has_left) continue;
    At(peer).has_left = true;
    static_cast<void>(ProgressPeer(peer));
  }
}

void Mailbox::FailPeer(int rank, const Status& cause) {
  const MutexLock lock(mutex_);
  Peer& peer = At(rank);
  if (peer.failure.ok()) peer.failure = cause;
  peer.has_left = true;
  static_cast<void>(ProgressPeer(rank));
  UpdatePollFlags(rank);
}

void Mailbox::Close(const Status& cause) {
  const MutexLock lock(mutex_);
  if (!closed_.ok()) return;
  closed_ = cause;
  for (int rank = 0; rank < static_cast<int>(peers_.size()); ++rank) {
    Peer& peer = At(rank);
    peer.outgoing.splice(peer.outgoing.begin(), peer.flow.offered);
    for (const Outgoing& op : std::exchange(peer.outgoing, {})) {
      if (op.done) Complete(op.done, cause, rank, &unsent_);
    }
    for (const PostedReceive& op : std::exchange(peer.flow.accepted, {}))
      Complete(op.done, cause, rank);
    if (peer.incoming.receive)
      Complete(std::exchange(peer.incoming.receive, std::nullopt)->done, cause, rank);
    if (peer.stream != nullptr) peer.stream->Close();
    peer.is_closed = true;
    UpdatePollFlags(rank);
  }
  for (const PostedReceive& op : std::exchange(posted_, {})) Complete(op.done, cause, op.from);
}

}  // namespace hora
