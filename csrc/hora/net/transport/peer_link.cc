#include "hora/net/transport/peer_link.h"

#include <sys/epoll.h>

#include <algorithm>
#include <ranges>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {
namespace {

using FrameKind = TransportFrame::Kind;

// By default, Linux lets one connection have about this many bytes in flight.
constexpr std::size_t kLongBurstBytes = 3u << 20;
constexpr double kLowestFlowLimit = 4e9 / 8;  // bytes per second; clouds allow 5 Gbit/s or more
constexpr std::size_t kMinStripes = 6;        // together they hold kEagerCredit
constexpr std::size_t kMinStripedBytes = 512u << 10;
constexpr std::size_t kMinChunkBytes = 8u << 10;
// Only chunks can pass through an outbox, which costs less than encryption, or through the stripes,
// which other threads serve. Neither pays off for a payload of up to this size.
constexpr std::size_t kShortPayloadBytes = 16u << 10;
constexpr int kChunksPerProbe = 4;
constexpr int kMaxDrainRounds = 4096;  // a peer that has failed may still be sending

}  // namespace

PeerLink::PeerLink(int peer, Plane plane, std::string address, std::size_t interfaces,
                   LinkResources& resources)
    : peer_(peer),
      plane_(plane),
      address_(std::move(address)),
      interfaces_(interfaces),
      resources_(resources),
      sender_(peer, resources.contexts, frames_),
      receiver_(peer, plane, resources.contexts, frames_),
      stripes_(MaxConnections(plane, interfaces)),
      is_queued_(stripes_.size()),
      is_unreachable_(stripes_.size()),
      detector_(resources.settings.striping.parallel_burst_bytes,
                resources.settings.striping.parallel_lead) {}

void PeerLink::Cancel(TransportContext& context, std::uint64_t operation) {
  CopyBorrowed(context, operation);
  sender_.Cancel(context, operation);
  receiver_.Cancel(context, operation);
}

void PeerLink::CloseContext(TransportContext& context) {
  if (std::erase(watchers_, &context) > 0 && watchers_.empty()) {
    frames_.push_back({.kind = FrameKind::kWatch});
    resources_.needs_thread = true;
  }
  if (context.plane != plane_) return;
  // An owner may flush its last message and close at once, while another thread has the connection.
  if (sender_.has_announcements() && is_connected()) {
    FrameConnection& primary = *stripes_[0].connection;
    primary.EndTransfer();
    Finish();
    // Announcements follow the current chunk, which may have yet to be packed and written.
    for (int step = 0; step < 2 && primary.has_chunk() && primary.can_transfer(); ++step) {
      primary.BeginTransfer();
      primary.Transfer();
      Finish();
    }
    FillConnections();
  }
  CopyBorrowed(context, std::nullopt);
  sender_.CloseContext(context);
  receiver_.CloseContext(context);
}

void PeerLink::CopyBorrowed(const TransportContext& context,
                            std::optional<std::uint64_t> operation) {
  for (const Stripe& stripe : stripes_) {
    if (stripe.connection != nullptr) stripe.connection->CopyBorrowed(context, operation);
  }
}

void PeerLink::HandleEvents(std::uint16_t index, std::uint32_t epoll_events) {
  const auto& connection = stripes_[index].connection;
  if (connection != nullptr) connection->HandleEvents(epoll_events);
}

void PeerLink::MuteIfTransferring(std::uint16_t index) {
  Stripe& stripe = stripes_[index];
  if (stripe.connection != nullptr && stripe.connection->is_transferring()) UpdateEvents(stripe, 0);
}

void PeerLink::FillConnections() {
  if (has_ended_) frames_.clear();
  for (Stripe& stripe : stripes_) {
    if (stripe.closing.has_begun) ContinueClosing(stripe);
  }
  if (!is_leaving_ && is_connected() && outcome_.ok()) AssignChunks();
  for (Stripe& stripe : stripes_) {
    FrameConnection* const connection = stripe.connection.get();
    if (connection == nullptr || connection->is_transferring()) continue;
    // The peer copies what is unacknowledged at the end of a call, which adds up over the stripes.
    const bool is_eager = resources_.settings.threads > 1 && &stripe != stripes_.data();
    if (!stripe.has_said_goodbye) connection->AcknowledgeIfDue(is_eager);
    if (is_leaving_ && connection->is_idle() && !std::exchange(stripe.has_said_goodbye, true)) {
      connection->Append({.kind = FrameKind::kGoodbye});
    }
    UpdateEvents(stripe, connection->WantedEvents());
  }
}

void PeerLink::Prepare(std::deque<Ready>& queue) {
  FillConnections();
  for (const Stripe& stripe : stripes_) {
    if (stripe.connection == nullptr || !stripe.connection->can_transfer()) continue;
    const std::uint16_t index = KeyOf(stripe).stripe;
    if (is_queued_[index]) continue;
    // The thread that has read a header, or packed a chunk, finds the payload in its cache.
    if (stripe.connection->reads_payload() || stripe.connection->has_just_packed()) {
      queue.push_front({this, index});
    } else {
      queue.push_back({this, index});
    }
    is_queued_[index] = true;
  }
}

FrameConnection* PeerLink::TakeReady(std::uint16_t index) {
  is_queued_[index] = false;
  FrameConnection* const connection = stripes_[index].connection.get();
  return connection != nullptr && connection->can_transfer() ? connection : nullptr;
}

// A header on a stripe usually begins a chunk.
bool PeerLink::IsBulk(std::uint16_t index) const {
  const FrameConnection* const connection = stripes_[index].connection.get();
  return connection != nullptr && (index > 0 || connection->is_bulk());
}

void PeerLink::Drain() {
  for (const Stripe& stripe : stripes_) {
    if (stripe.connection == nullptr) continue;
    stripe.connection->EndTransfer();
    stripe.connection->HandleEvents(EPOLLIN);
  }
  Finish();
  bool has_transferred = true;
  for (int round = 0; round < kMaxDrainRounds && std::exchange(has_transferred, false); ++round) {
    FillConnections();
    for (const Stripe& stripe : stripes_) {
      if (stripe.connection == nullptr || !stripe.connection->can_transfer()) continue;
      stripe.connection->BeginTransfer();
      stripe.connection->Transfer();
      has_transferred = true;
    }
    Finish();
  }
}

void PeerLink::AppendFrames(FrameConnection& primary) {
  for (; !frames_.empty(); frames_.pop_front()) {
    if (primary.out().unsent() >= kFrameBufferBytes) return;
    primary.Append(frames_.front());
  }
  const bool prefers_chunks = is_local() || (may_use_threads() && detector_.is_fast());
  sender_.Announce(primary.out(), prefers_chunks ? kShortPayloadBytes : kMaxInlineBytes, packing());
}

// Also appends the other frames, so that they share a write with the header of a chunk.
void PeerLink::AssignChunks() {
  FrameConnection& primary = *stripes_[0].connection;
  const bool is_primary_idle = primary.is_idle();
  if (may_use_threads() && !detector_.is_fast()) UpdateDetector();
  if (is_primary_idle) AppendFrames(primary);
  if (sender_.backlog() == 0) {
    burst_bytes_ = 0;
  } else if (!is_local()) {
    AssignToStripes(is_primary_idle);
  } else if (is_primary_idle && !AssignSharedChunk(primary)) {
    primary.AppendChunk(sender_.NextChunk(), packing());
  }
}

// No link limits the ranks of one host.
Packing PeerLink::packing() const {
  if (!resources_.settings.omits_zeros) return Packing::kNone;
  return is_local() ? Packing::kZeros : FastPacking();
}

// On a link that is full, more connections only compete and reorder the chunks. They help if the
// round trip exceeds the window of one, or if the network limits each connection.
bool PeerLink::MayGainFromStripes() {
  if (round_trip_ >= resources_.settings.striping.round_trip) return true;
  Stripe& primary = stripes_[0];
  SendRate& rate = primary.traffic.rate;
  if (primary.channel() != nullptr) rate.Update(SendTotalsOf(primary.channel()->fd()));
  return rate.BytesPerSecond().value_or(0) >= kLowestFlowLimit;
}

// Inline messages also form a burst. The higher levels of a tree send nothing else.
void PeerLink::UpdateDetector() {
  if (is_flushed()) return detector_.EndBurst();
  const auto is_full = [](const Stripe& stripe) {
    return stripe.connection != nullptr && stripe.connection->is_blocked();
  };
  detector_.ContinueBurst(std::ranges::any_of(stripes_, is_full), [this] {
    std::size_t undelivered = 0;
    for (const Stripe& stripe : stripes_) {
      if (stripe.channel() == nullptr) continue;
      undelivered += static_cast<std::size_t>(UnacknowledgedBytes(stripe.channel()->fd()));
    }
    return undelivered;
  });
}

// A connection has one thread at a time, so several threads need several connections. They are
// useful once the network has proved faster than one thread. A single chunk on an idle link stays
// with its announcement.
std::size_t PeerLink::UsefulThreads() const {
  if (!may_use_threads() || !detector_.is_fast()) return 1;
  const auto is_busy = [](const Stripe& stripe) {
    return stripe.connection != nullptr &&
           (stripe.connection->has_chunk() || stripe.connection->is_transferring());
  };
  const bool is_single =
      sender_.backlog() <= kChunkBytes && std::ranges::none_of(stripes_, is_busy);
  return is_single ? 1 : std::min(resources_.settings.threads, kMaxStripes);
}

// Chunks rotate over one connection per interface or thread. The other stripes take over only in a
// long burst and while those are full, because a rarely used connection has a small window.
void PeerLink::AssignToStripes(bool is_primary_idle) {
  const std::size_t threads = UsefulThreads();
  const std::size_t rotating = std::max(interfaces_, threads);
  const std::size_t burst_bytes = burst_bytes_ + sender_.backlog();
  const bool is_long =
      threads < kMinStripes && burst_bytes >= kLongBurstBytes && MayGainFromStripes();
  // Once all stripes are up, announcements and small messages no longer wait behind the chunks.
  const bool spares_primary = is_long || threads > 1;
  const std::size_t count =
      (spares_primary ? 1 : 0) + std::max(rotating, is_long ? kMinStripes : 0);
  std::span<Stripe> carriers(stripes_.data(), std::min(count, stripes_.size() - 1));
  if (burst_bytes >= kMinStripedBytes) DialStripes(carriers.size());
  if (spares_primary && carriers.size() > 1 &&
      std::ranges::all_of(carriers, &Stripe::takes_chunks)) {
    carriers = carriers.subspan(1);
  }
  if (interfaces_ > 1) LimitChunksByRate(carriers);
  const std::size_t width = std::min(rotating, carriers.size());
  const std::size_t first = assigned_chunks_;
  std::size_t writing = 0;
  for (std::size_t i = 0; i < carriers.size() && writing < width && sender_.backlog() > 0; ++i) {
    const Stripe& stripe = carriers[i < width ? (first + i) % width : i];
    const std::size_t limit = stripe.traffic.chunk_limit;
    if (!stripe.takes_chunks() || !stripe.connection->is_writable() || limit == 0) continue;
    ++writing;
    if (&stripe == stripes_.data() ? !is_primary_idle : !stripe.connection->is_idle()) continue;
    stripe.connection->AppendChunk(sender_.NextChunk(limit), packing());
    ++assigned_chunks_;
  }
}

// A message is complete only when its slowest chunk has arrived. A connection therefore gets chunks
// that take about as long as those of the fastest, and none while it has a longer queue in time.
void PeerLink::LimitChunksByRate(std::span<Stripe> carriers) {
  const auto is_working = [](const Stripe& stripe) {
    return stripe.takes_chunks() && stripe.channel() != nullptr;
  };
  auto working = carriers | std::views::filter(is_working);
  double fastest = 1;
  for (Stripe& stripe : working) {
    stripe.traffic.rate.Update(SendTotalsOf(stripe.channel()->fd()));
    fastest = std::max(fastest, stripe.traffic.rate.BytesPerSecond().value_or(0));
  }
  const auto share_of = [&](const Stripe& stripe) {
    return stripe.traffic.rate.BytesPerSecond().value_or(fastest) / fastest;
  };
  std::vector<double> queues;  // in bytes that the fastest connection sends in the same time
  for (Stripe& stripe : working) {
    const auto unsent = static_cast<double>(stripe.connection->out().unsent());
    queues.push_back((unsent + UnacknowledgedBytes(stripe.channel()->fd())) / share_of(stripe));
  }
  if (queues.empty()) return;
  const double longest_allowed = std::ranges::min(queues) + kChunkBytes;
  auto queue = queues.begin();
  for (Stripe& stripe : working) {
    const auto bytes = static_cast<std::size_t>(kChunkBytes * std::min(1.0, 2 * share_of(stripe)));
    const bool is_behind = *queue++ > longest_allowed;
    stripe.traffic.chunk_limit = is_behind ? 0 : std::max(kMinChunkBytes, bytes / 64 * 64);
  }
}

// Returns false if other peers hold all slots. Waiting for them could block this link indefinitely.
bool PeerLink::AssignSharedChunk(FrameConnection& primary) {
  const Outboxes& outboxes = resources_.outboxes;
  const std::optional<std::uint16_t> slot = outboxes.FindFreeSlot(resources_.rank);
  if (slot) {
    const OutgoingChunk chunk = sender_.NextChunk();
    chunk.message->bytes.Gather(chunk.offset,
                                outboxes.Slot(resources_.rank, *slot).first(chunk.bytes));
    outboxes.SetFull(resources_.rank, *slot, true);
    primary.Append({.kind = FrameKind::kSharedChunk,
                    .slot = *slot,
                    .length = static_cast<std::uint32_t>(chunk.bytes),
                    .message = chunk.message->number,
                    .value = chunk.offset});
    sender_.EndChunk(chunk);
    ++unprobed_chunks_;
  }
  if (unprobed_chunks_ >= (slot ? kChunksPerProbe : 1)) {
    primary.Append({.kind = FrameKind::kProbe});
    unprobed_chunks_ = 0;
    ++pending_probes_;
  }
  return slot || pending_probes_ > 0;
}

void PeerLink::Finish() {
  bool is_open = !is_connected();  // the primary connection is yet to come
  for (Stripe& stripe : stripes_) {
    if (stripe.connection == nullptr) continue;
    if (!stripe.connection->is_io_done()) {
      is_open |= stripe.is_open();
      continue;
    }
    stripe.connection->EndTransfer();
    CountBytes(stripe);
    ReadFrames(stripe);
    if (stripe.connection == nullptr) continue;
    if (const auto chunk = stripe.connection->TakeSentChunk()) {
      burst_bytes_ += chunk->payload_bytes;
      sender_.EndChunk(*chunk);
    }
    stripe.connection->UpdateLowWatermark();
    UpdateEvents(stripe, stripe.connection->WantedEvents());
    is_open |= stripe.is_open();
  }
  if (!is_open) SetOutcome(ShutDownError());
}

void PeerLink::CountBytes(Stripe& stripe) {
  if (stripe.channel() == nullptr) return;
  const Channel::Totals now = stripe.channel()->totals();
  const Channel::Totals before = std::exchange(stripe.traffic.counted, now);
  const std::uint64_t written = now.written - before.written, read = now.read - before.read;
  if (written + read == 0) return;
  totals_.written += written;
  totals_.read += read;
  detector_.AddSentBytes(written);
  if (plane_ == Plane::kData) resources_.stripes.AddBytes(peer_, written + read);
}

void PeerLink::ReadFrames(Stripe& stripe) {
  FrameConnection& connection = *stripe.connection;
  if (std::exchange(stripe.is_paused, false)) connection.SetReading(true);
  while (connection.is_reading()) {
    if (const Status status = connection.AdvancePayload(receiver_); !status.ok()) {
      return HandleBroken(stripe, WithPeerName(address_, status));
    }
    const auto header = connection.PeekHeader();
    if (!header) {
      if (connection.read_error().ok()) return;
      if (connection.is_reset() && stripe.is_confirmed) return Repair(stripe, DialKind::kRepair);
      if (connection.needs_copy() && stripe.is_confirmed) {
        Log(LogLevel::kInfo, resources_.rank,
            fmt::format("asks rank {} to send again: {}", peer_,
                        connection.read_error().message()));
        return Repair(stripe, DialKind::kRepair);
      }
      // A peer that has heard kGoodbye closes the connection.
      if (stripe.channel()->HasEnded() && stripe.is_confirmed && !stripe.has_said_goodbye) {
        return Repair(stripe, DialKind::kReopen);
      }
      return HandleBroken(stripe, connection.read_error());
    }
    stripe.is_confirmed = true;
    const Result<TransportFrame> frame = DecodeTransportFrame(*header);
    if (!frame) return HandleBroken(stripe, WithPeerName(address_, frame.error()));
    const bool is_chunk = frame->kind == FrameKind::kChunk;
    if (is_chunk && !connection.awaits_resume() && frame->message > receiver_.last_announced() &&
        &stripe != stripes_.data() && !stripes_[0].has_heard_goodbye) {
      stripe.is_paused = true;
      return connection.SetReading(false);
    }
    connection.DropHeader();
    const Status status = HandleFrame(stripe, *frame);
    if (!status.ok()) return HandleBroken(stripe, WithPeerName(address_, status));
  }
}

Status PeerLink::HandleFrame(Stripe& stripe, const TransportFrame& frame) {
  using enum TransportFrame::Kind;
  if (&stripe != stripes_.data() && frame.kind != kChunk && frame.kind < kHeartbeat) {
    return InvalidFrame(frame, "a kind that only the primary connection carries");
  }
  if (frame.kind == kAcknowledge || frame.kind == kResume || stripe.connection->awaits_resume()) {
    return stripe.connection->HandlePosition(frame);
  }
  switch (frame.kind) {
    case kInline:
      if (Status status = receiver_.Announce(frame); !status.ok() || frame.value == 0)
        return status;
      return HandleChunk(*stripe.connection, ChunkFrame(frame.message, 0, frame.value));
    case kEager:
    case kOffer:
      return receiver_.Announce(frame);
    case kChunk:
    case kSharedChunk:
      return HandleChunk(*stripe.connection, frame);
    case kWithdraw:
      return receiver_.Withdraw(frame);
    case kReady:
    case kDecline:
      return sender_.HandleReply(frame);
    case kCredit:
      return sender_.HandleCredit(frame);
    case kProbe:
      frames_.push_back({.kind = kProbeReply});
      break;
    case kProbeReply:
      if (pending_probes_ == 0) return InvalidFrame(frame, "a reply to no probe");
      --pending_probes_;
      break;
    case kClose:
    case kDrained:
    case kReleased:
      return HandleClosingFrame(stripe, frame);
    case kWatch:
      requested_period_ = Duration(frame.value);
      resources_.needs_thread = true;
      break;
    case kHeartbeat:
    case kAcknowledge:
    case kResume:
      break;
    case kGoodbye:
      has_heard_goodbye_ = stripe.has_heard_goodbye = true;
      stripe.connection->SetReading(false);
      break;
  }
  return Status::Ok();
}

Status PeerLink::HandleChunk(FrameConnection& connection, const TransportFrame& frame) {
  Result<std::shared_ptr<IncomingMessage>> message = receiver_.BeginChunk(frame);
  if (!message) return std::move(message.error());
  if (frame.kind == FrameKind::kChunk) {
    connection.ExpectPayload(std::move(*message), frame);
    return Status::Ok();
  }
  const Outboxes& outboxes = resources_.outboxes;
  if (!is_local() || !outboxes.IsFull(peer_, frame.slot)) {
    return InvalidFrame(frame, "a slot that holds no chunk");
  }
  if (IncomingMessage* const wanted = message->get()) {
    wanted->into.Scatter(frame.value, outboxes.Slot(peer_, frame.slot).first(frame.length));
    wanted->Extend(frame.value + frame.length);
    receiver_.EndChunk(*wanted, frame.length, frame.length);
  }
  outboxes.SetFull(peer_, frame.slot, false);
  return Status::Ok();
}

void PeerLink::HandleBroken(Stripe& stripe, const Status& cause) {
  if (!stripe.is_confirmed) return Disconnect(stripe);
  stripe.connection->SetReading(false);
  SetOutcome(Status(StatusCode::kPeerFailed, "disconnected: " + cause.message(),
                    ErrorReason::kPeerExited, RankSet::Of(peer_)));
}

void PeerLink::SetOutcome(Status outcome) {
  if (outcome_.ok()) outcome_ = std::move(outcome);
}

void PeerLink::Watch(TransportContext& context, Duration period) {
  if (std::ranges::find(watchers_, &context) != watchers_.end()) return;
  watchers_.push_back(&context);
  if (has_ended_ && outcome_.code() != StatusCode::kShutDown) {
    resources_.contexts.ReportFailure(context, peer_, outcome_);
  }
  if (watchers_.size() > 1) return;
  frames_.push_back(
      {.kind = FrameKind::kWatch, .value = static_cast<std::uint64_t>(period.count())});
  resources_.needs_thread = true;
}

void PeerLink::SendHeartbeat(bool probes) {
  for (TransportContext* const context : watchers_) resources_.contexts.Wake(*context);
  const bool is_due = requested_period_ > Duration::zero() || (probes && receiver_.is_waiting());
  if (is_connected() && is_due && frames_.empty()) {
    frames_.push_back({.kind = FrameKind::kHeartbeat});
  }
}

bool PeerLink::TakeHasReceived() {
  bool has_received = false;
  for (const Stripe& stripe : stripes_) {
    if (stripe.connection != nullptr) has_received |= stripe.connection->TakeHasReceived();
  }
  return has_received;
}

bool PeerLink::IsUnacknowledgedFor(Duration duration) const {
  return std::ranges::any_of(stripes_, [&](const Stripe& stripe) {
    return stripe.is_confirmed &&
           (stripe.is_broken() || UnacknowledgedTime(stripe.channel()->fd()) >= duration);
  });
}

bool PeerLink::HasUndeliveredData() const {
  const auto is_sending = [](const Stripe& stripe) {
    return stripe.is_confirmed &&
           (stripe.connection->has_output() || UnacknowledgedBytes(stripe.channel()->fd()) > 0);
  };
  return !has_ended_ && (!is_flushed() || std::ranges::any_of(stripes_, is_sending));
}

void PeerLink::SayGoodbye() {
  is_leaving_ = true;
  for (Stripe& stripe : std::span(stripes_).subspan(1)) {
    if (stripe.connection == nullptr) StopDialing(stripe);
  }
}

Status PeerLink::ShutDownError() const {
  return Error(StatusCode::kShutDown, "{}: the peer has shut down", address_);
}

void PeerLink::End(const Status& cause) {
  if (std::exchange(has_ended_, true)) return;
  for (Stripe& stripe : stripes_) {
    StopDialing(stripe);
    Disconnect(stripe);
  }
  outcome_ = cause;
  requested_period_ = Duration::zero();
  resources_.needs_thread = true;
  if (cause.code() != StatusCode::kShutDown) {
    for (TransportContext* const context : watchers_) {
      resources_.contexts.ReportFailure(*context, peer_, cause);
    }
  }
  sender_.End(cause);
  receiver_.End(cause);
}

}  // namespace hora
