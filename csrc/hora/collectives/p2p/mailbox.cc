#include "hora/collectives/p2p/mailbox.h"

#include <algorithm>
#include <array>
#include <iterator>
#include <utility>

#include "hora/base/format.h"

namespace hora {
namespace {

// With one rank at a time, so that all get their turn.
constexpr std::uint64_t kTurnBytes = 1u << 20;
// No length is believed before so many bytes have come.
constexpr std::size_t kKeptPiece = 64u << 10;

}  // namespace

Mailbox::Mailbox(int rank, int size, RankMap names)
    : rank_(rank), names_(std::move(names)), peers_(static_cast<std::size_t>(size)) {}

void Mailbox::Connect(int peer, std::unique_ptr<MessageStream> stream) {
  const std::lock_guard lock(mutex_);
  At(peer).stream = std::move(stream);
  At(peer).is_connected.store(true);
  Refresh(peer);
}

void Mailbox::Send(int to, std::int32_t tag, std::span<const std::byte> bytes, Done done) {
  const std::lock_guard lock(mutex_);
  if (!closed_.ok()) return done(closed_, to);
  pending_.fetch_add(1);
  unsent_.fetch_add(1);
  At(to).outgoing.push_back({.header = {.bytes = bytes.size(), .tag = tag, .unused = 0},
                             .bytes = bytes,
                             .moved = 0,
                             .done = std::move(done)});
  // What is wrong with a stream is told by the next Progress.
  if (At(to).outgoing.size() == 1) static_cast<void>(Move(to));
  Refresh(to);
}

void Mailbox::Receive(int from, std::int32_t tag, std::span<std::byte> into, Done done) {
  const std::lock_guard lock(mutex_);
  if (!closed_.ok()) return done(closed_, from);
  pending_.fetch_add(1);
  Awaited awaited{.from = from, .tag = tag, .into = into, .done = std::move(done)};
  if (TakeKept(awaited)) return;
  awaited_.push_back(std::move(awaited));
  const int size = static_cast<int>(peers_.size());
  for (int peer = 0; peer < size; ++peer) {
    if (peer == rank_ || (from != kAnyRank && from != peer)) continue;
    static_cast<void>(Move(peer));
    Refresh(peer);
  }
}

// The first of those that have come before anybody asked for them.
bool Mailbox::TakeKept(Awaited& awaited) {
  int from = kAnyRank;
  std::deque<Kept>::iterator first;
  for (int peer = 0; peer < static_cast<int>(peers_.size()); ++peer) {
    if (awaited.from != kAnyRank && awaited.from != peer) continue;
    std::deque<Kept>& kept = At(peer).kept;
    const auto found =
        std::ranges::find_if(kept, [&](const Kept& one) { return one.header.tag == awaited.tag; });
    if (found == kept.end() || (from != kAnyRank && first->number < found->number)) continue;
    from = peer;
    first = found;
  }
  if (from == kAnyRank) return false;
  Peer& peer = At(from);
  const bool is_complete = !peer.incoming.is_kept || first != std::prev(peer.kept.end());
  const std::vector<std::byte> bytes = std::move(first->bytes);
  const Header header = first->header;
  peer.kept.erase(first);
  if (header.bytes == awaited.into.size()) std::ranges::copy(bytes, awaited.into.begin());
  if (is_complete) {
    Deliver(awaited, header, from);
  } else {  // the rest goes to its place
    peer.incoming.is_kept = false;
    peer.incoming.taker = std::move(awaited);
    static_cast<void>(Move(from));
    Refresh(from);
  }
  return true;
}

bool Mailbox::IsAwaited(int peer) const {
  return std::ranges::any_of(
      awaited_, [&](const Awaited& one) { return one.from == peer || one.from == kAnyRank; });
}

bool Mailbox::FindTaker(int peer) {
  const auto found = std::ranges::find_if(awaited_, [&](const Awaited& one) {
    return (one.from == peer || one.from == kAnyRank) && one.tag == At(peer).incoming.header.tag;
  });
  if (found == awaited_.end()) return false;
  At(peer).incoming.taker = std::move(*found);
  awaited_.erase(found);
  return true;
}

Status Mailbox::Move(int rank) {
  Peer& peer = At(rank);
  bool is_over = peer.is_gone;
  if (peer.stream != nullptr && !peer.is_gone) {
    const bool has_left = peer.stream->has_left();  // asked before its last bytes are read
    Status status = MoveOut(rank);
    for (bool more = status.ok(); more;) {
      const Result<bool> received = MoveIn(rank);
      if (!received) status = received.error();
      more = received && *received;
    }
    if (!status.ok()) {
      // Those who watch the processes say whether it died.
      peer.is_gone = is_over = true;
      peer.has_left = peer.has_left || is_parting_;
      if (status.code() != StatusCode::kPeerFailed) return status;
    }
    peer.has_left = peer.has_left || has_left;
    is_over = is_over || (has_left && !peer.incoming.waits_in_stream() && !peer.stream->can_read());
    if (has_left) EndSends(rank);
  }
  if (peer.has_left && is_over) {
    peer.is_gone = true;
    EndSends(rank);
    EndReceives(rank);
  }
  return Status::Ok();
}

Status Mailbox::MoveOut(int rank) {
  Peer& peer = At(rank);
  for (std::uint64_t turn = 0; !peer.outgoing.empty();) {
    Outgoing& first = peer.outgoing.front();
    const auto header = std::as_bytes(std::span(&first.header, 1));
    const std::uint64_t end = header.size() + first.bytes.size();
    if (first.moved < end) {
      const std::size_t of_header = std::min<std::uint64_t>(first.moved, header.size());
      const Result<std::size_t> taken = peer.stream->Write(
          header.subspan(of_header), first.bytes.subspan(first.moved - of_header));
      if (!taken) return taken.error();
      first.moved += *taken;
      turn += *taken;
      if (first.moved < end) {
        if (*taken == 0 || turn >= kTurnBytes) return Status::Ok();
        continue;
      }
    }
    const Result<bool> flushed = peer.stream->Flush();
    if (!flushed) return flushed.error();
    if (!*flushed) return Status::Ok();
    const Done done = std::move(first.done);
    peer.outgoing.pop_front();
    Complete(done, Status::Ok(), rank, &unsent_);
  }
  return Status::Ok();
}

Result<bool> Mailbox::MoveIn(int rank) {
  Peer& peer = At(rank);
  Incoming& message = peer.incoming;
  if (!message.has_header()) {
    if (!IsAwaited(rank)) return false;
    const auto header = std::as_writable_bytes(std::span(&message.header, 1));
    const Result<std::size_t> got = peer.stream->Read(header.subspan(message.header_bytes));
    if (!got) return Fail(got.error());
    message.header_bytes += *got;
    if (!message.has_header()) return *got != 0;
    message.arrived = 0;
  }
  if (message.waits_in_stream() && !FindTaker(rank)) {
    if (!IsAwaited(rank)) return false;
    peer.kept.push_back({.header = message.header, .number = kept_++, .bytes = {}});
    message.is_kept = true;
  }
  return MovePayload(rank);
}

Result<bool> Mailbox::MovePayload(int rank) {
  Peer& peer = At(rank);
  Incoming& message = peer.incoming;
  std::array<std::byte, 4096> discarded;
  for (std::uint64_t turn = 0; message.arrived < message.header.bytes;) {
    const std::uint64_t missing = message.header.bytes - message.arrived;
    std::span<std::byte> to;
    if (message.is_kept) {
      std::vector<std::byte>& bytes = peer.kept.back().bytes;
      bytes.resize(message.arrived + std::min<std::uint64_t>(missing, kKeptPiece));
      to = std::span(bytes).subspan(message.arrived);
    } else if (message.taker->into.size() == message.header.bytes) {
      to = message.taker->into.subspan(message.arrived);
    } else {
      to = std::span(discarded).first(std::min<std::uint64_t>(missing, discarded.size()));
    }
    const Result<std::size_t> got = peer.stream->Read(to);
    if (!got) return Fail(got.error());
    message.arrived += *got;
    if (message.is_kept) peer.kept.back().bytes.resize(message.arrived);
    turn += *got;
    if (*got == 0 || turn >= kTurnBytes) break;
  }
  if (message.arrived < message.header.bytes) return false;
  message.header_bytes = 0;
  if (!std::exchange(message.is_kept, false)) {
    Deliver(*std::exchange(message.taker, std::nullopt), message.header, rank);
  }
  return true;
}

void Mailbox::Deliver(const Awaited& taker, const Header& header, int rank) {
  Status status;
  if (taker.into.size() != header.bytes) {
    status = Error(StatusCode::kMismatch,
                   "rank {} has sent {} bytes with tag {}, but the tensor for them on rank {} has "
                   "{}: both need the same shape and type",
                   names_.Of(rank), header.bytes, taker.tag, names_.Of(rank_), taker.into.size());
  }
  Complete(taker.done, std::move(status), rank);
}

void Mailbox::EndSends(int rank) {
  for (const Outgoing& each : std::exchange(At(rank).outgoing, {})) {
    Complete(each.done, HasLeft("send it a message", each.header.tag, rank), rank, &unsent_);
  }
}

void Mailbox::EndReceives(int rank) {
  Peer& peer = At(rank);
  if (peer.incoming.taker)
    awaited_.push_front(std::move(*std::exchange(peer.incoming.taker, std::nullopt)));
  if (std::exchange(peer.incoming.is_kept, false)) peer.kept.pop_back();
  const bool is_last = std::ranges::all_of(
      peers_, [&](const Peer& other) { return &other == &At(rank_) || other.is_gone; });
  std::deque<Awaited> others;
  for (Awaited& each : awaited_) {
    if (each.from == rank || (each.from == kAnyRank && is_last)) {
      Complete(each.done, HasLeft("receive its message", each.tag, rank), rank);
    } else {
      others.push_back(std::move(each));
    }
  }
  awaited_ = std::move(others);
}

Status Mailbox::HasLeft(std::string_view what, std::int32_t tag, int rank) const {
  return Error(StatusCode::kShutDown, "rank {} has left before rank {} could {} with tag {}",
               names_.Of(rank), names_.Of(rank_), what, tag);
}

void Mailbox::Complete(const Done& done, Status status, int peer, std::atomic<std::size_t>* also) {
  pending_.fetch_sub(1);
  if (also != nullptr) also->fetch_sub(1);
  done(std::move(status), peer);
}

void Mailbox::Refresh(int rank) {
  Peer& peer = At(rank);
  const bool is_there = peer.stream != nullptr && !peer.is_gone;
  peer.sends.store(is_there && !peer.outgoing.empty());
  peer.receives.store(is_there &&
                      (peer.incoming.taker || peer.incoming.is_kept || IsAwaited(rank)));
}

Status Mailbox::Progress() {
  if (pending_.load() == 0) return Status::Ok();
  const std::lock_guard lock(mutex_);
  for (int peer = 0; peer < static_cast<int>(peers_.size()); ++peer) {
    if (!At(peer).sends.load() && !At(peer).receives.load()) continue;
    if (Status status = Move(peer); !status.ok()) return status;
    Refresh(peer);
  }
  return Status::Ok();
}

bool Mailbox::NeedsAttention() const {
  if (pending_.load() == 0) return false;
  return std::ranges::any_of(peers_, [](const Peer& peer) {
    const bool sends = peer.sends.load(), receives = peer.receives.load();
    return (sends && peer.stream->can_write()) || (receives && peer.stream->can_read()) ||
           ((sends || receives) && peer.stream->has_left());
  });
}

void Mailbox::Arm() const {
  if (pending_.load() == 0) return;
  for (const Peer& peer : peers_) {
    if (peer.sends.load() || peer.receives.load()) peer.stream->Arm();
  }
}

void Mailbox::BeginShutdown() {
  const std::lock_guard lock(mutex_);
  is_parting_ = true;
  for (int peer = 0; peer < static_cast<int>(peers_.size()); ++peer) {
    if (!At(peer).is_gone || At(peer).has_left) continue;
    At(peer).has_left = true;
    static_cast<void>(Move(peer));
  }
}

void Mailbox::MarkPeerLeft(int rank) {
  const std::lock_guard lock(mutex_);
  Peer& peer = At(rank);
  peer.has_left = true;
  peer.is_gone = peer.is_gone || peer.stream == nullptr;
  static_cast<void>(Move(rank));
  Refresh(rank);
}

void Mailbox::Close(const Status& cause) {
  const std::lock_guard lock(mutex_);
  if (!closed_.ok()) return;
  closed_ = cause;
  for (int rank = 0; rank < static_cast<int>(peers_.size()); ++rank) {
    Peer& peer = At(rank);
    for (const Outgoing& each : std::exchange(peer.outgoing, {})) {
      Complete(each.done, cause, rank, &unsent_);
    }
    if (peer.incoming.taker)
      Complete(std::exchange(peer.incoming.taker, std::nullopt)->done, cause, rank);
    if (peer.stream != nullptr) peer.stream->Close();
    peer.is_gone = true;
    Refresh(rank);
  }
  for (const Awaited& each : std::exchange(awaited_, {})) Complete(each.done, cause, each.from);
}

}  // namespace hora
