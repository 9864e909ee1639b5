// The methods of PeerLink that open, replace and close its connections.
#include <sys/epoll.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"
#include "hora/net/transport/peer_link.h"

namespace hora {
namespace {

// A channel is stalled if the kernel has retransmitted for this long without an acknowledgment.
constexpr Duration kStallTime = std::chrono::seconds(1);
constexpr Duration kRouteRetryInterval = std::chrono::seconds(5);

}  // namespace

ConnectionKey PeerLink::KeyOf(const Stripe& stripe) const {
  return {peer_, plane_, static_cast<std::uint16_t>(&stripe - stripes_.data())};
}

bool PeerLink::MakeRoom() {
  while (!resources_.stripes.has_room()) {
    const std::optional<int> donor = resources_.stripes.FindDonor(peer_);
    if (!donor) return false;
    resources_.close_stripe(*donor);
  }
  return true;
}

void PeerLink::Dial(std::size_t index) {
  Stripe& stripe = stripes_[index];
  if (stripe.is_dialing || stripe.connection != nullptr) return;
  if (IsLimited(index)) {
    if (!MakeRoom()) return;
    resources_.stripes.AddStripe(peer_);
  }
  StartDialing(stripe, DialKind::kFirst);
}

// Dials the missing stripes before `end`. Later rounds repeat that, because the budgets of both
// ends follow the traffic. A refusal costs a handshake, so only one dial per round follows it.
void PeerLink::DialStripes(std::size_t end) {
  if (totals_.written >= next_round_) {
    next_round_ = totals_.written + resources_.settings.striping.retry_bytes;
    next_stripe_ = 1;
  }
  while (next_stripe_ < end) {
    const std::size_t index = next_stripe_++;
    const Stripe& stripe = stripes_[index];
    if (stripe.connection != nullptr || is_unreachable_[index]) continue;
    Dial(index);
    if (!stripe.is_dialing || is_peer_full_) next_stripe_ = stripes_.size();
  }
}

// A connection does not depend on its return to the preferred route, so that dial is not recorded.
void PeerLink::StartDialing(Stripe& stripe, DialKind kind) {
  stripe.is_dialing |= kind != DialKind::kReturn;
  resources_.dial_requests.push_back({.key = KeyOf(stripe), .kind = kind});
  resources_.needs_thread = true;
}

void PeerLink::StopDialing(Stripe& stripe) {
  if (!std::exchange(stripe.is_dialing, false)) return;
  if (IsLimited(KeyOf(stripe).stripe) && stripe.connection == nullptr) {
    resources_.stripes.RemoveStripe(peer_);
  }
  resources_.dial_requests.push_back({.key = KeyOf(stripe), .cancels = true});
  resources_.needs_thread = true;
}

bool PeerLink::NeedsDial(std::uint16_t index) const {
  const Stripe& stripe = stripes_[index];
  return stripe.is_dialing && (stripe.is_broken() || (index == 0 && !is_connected()));
}

void PeerLink::Redial(std::uint16_t index) {
  StartDialing(stripes_[index], stripes_[index].connection ? DialKind::kRepair : DialKind::kFirst);
}

bool PeerLink::IgnoreDialTimeout(bool continues) {
  if (is_connected() || is_watched() || !is_flushed() || receiver_.is_waiting() || is_leaving_) {
    return false;
  }
  if (!continues) stripes_[0].is_dialing = false;
  return true;
}

void PeerLink::HandleDialed(std::uint16_t index, Result<Channel> channel, bool is_detour) {
  Stripe& stripe = stripes_[index];
  const bool returns = channel && stripe.connection && stripe.retry_at != TimePoint::max();
  if (!stripe.is_dialing && !returns) return channel ? channel->ResetOnClose() : void();
  StopDialing(stripe);
  if (!channel) return HandleDialError(stripe, channel.error());
  const bool resumes = stripe.connection != nullptr;
  Attach(stripe, std::move(*channel), resumes);
  stripe.is_confirmed = true;
  if (is_detour) stripe.retry_at = Now() + kRouteRetryInterval;
  if (index == 0 || resumes) return;
  stripe.connection->Append({.kind = TransportFrame::Kind::kHeartbeat});
  if (std::exchange(is_peer_full_, false)) next_stripe_ = 1;
}

void PeerLink::HandleDialError(Stripe& stripe, const Status& error) {
  const bool has_shut_down = error.code() == StatusCode::kShutDown;
  const std::uint16_t index = KeyOf(stripe).stripe;
  if (stripe.channel() != nullptr) return;  // a stalled channel may still recover
  if (index > 0 && !stripe.is_broken()) {
    if (has_shut_down) {
      is_peer_full_ = true;
    } else {
      is_unreachable_[index] = true;
    }
    if (index < interfaces_ && !has_shut_down) stripe.retry_at = Now() + kRouteRetryInterval;
    return Log(has_shut_down ? LogLevel::kDebug : LogLevel::kInfo, resources_.rank,
               fmt::format("continuing without stripe {} to rank {} at {}", index, peer_,
                           error.message()));
  }
  if (has_shut_down) return SetOutcome(error);
  if (!stripe.is_broken()) {
    return SetOutcome(Status(StatusCode::kPeerFailed, error.message(), ErrorReason::kUnreachable,
                             RankSet::Of(peer_)));
  }
  const Status& cause = stripe.break_cause;
  if (cause.reason() != ErrorReason::kConnectionReset) return HandleBroken(stripe, cause);
  HandleBroken(stripe,
               Error(error, "{}. Reconnecting has failed: {}", cause.message(), error.message()));
}

Admission PeerLink::Admit(std::size_t index, bool resumes) {
  if (index >= stripes_.size()) return Admission::kInvalidChannel;
  if (!outcome_.ok()) {
    return outcome_.code() == StatusCode::kShutDown ? Admission::kClosed : Admission::kFailed;
  }
  const Stripe& stripe = stripes_[index];
  if (stripe.closing.has_sent_released) return Admission::kDuplicate;
  // If both ends dial, the connection of the higher rank is used. Only a dial that resumes can
  // continue a connection, so it takes precedence over one that does not.
  const bool has_state = stripe.connection != nullptr;
  if (has_state != resumes) return resumes ? Admission::kAccepted : Admission::kDuplicate;
  if (stripe.is_dialing && resources_.rank > peer_) return Admission::kDuplicate;
  if (index == 0 || resumes) return Admission::kAccepted;
  const bool has_room = !is_leaving_ && (!IsLimited(index) || stripe.is_dialing || MakeRoom());
  return has_room ? Admission::kAccepted : Admission::kAtCapacity;
}

void PeerLink::HandleAccepted(std::uint16_t index, Channel channel, bool resumes) {
  const Admission admission = Admit(index, resumes);
  const bool has_replied = Connector::Reply(channel, admission);
  if (admission == Admission::kInvalidChannel) return;
  Stripe& stripe = stripes_[index];
  // The dialer may have lost this connection before its admission. A frame provokes the reset.
  if (admission == Admission::kDuplicate && stripe.connection && !stripe.has_said_goodbye) {
    stripe.connection->Append({.kind = TransportFrame::Kind::kHeartbeat});
  }
  if (!has_replied || admission != Admission::kAccepted) return;
  StopDialing(stripe);
  Attach(stripe, std::move(channel), resumes);
  stripe.is_confirmed = index == 0 || resumes;
}

void PeerLink::Attach(Stripe& stripe, Channel channel, bool resumes) {
  PrepareForBursts(channel.fd());
  RetransmitWithin(channel.fd(), resources_.settings.heartbeat_timeout);
  round_trip_ = MinRoundTrip(channel.fd());
  resources_.round_trip = std::max(resources_.round_trip, round_trip_);
  resources_.close_on_fork.Add(channel.fd());
  resources_.needs_thread = true;  // the heartbeat period may change
  if (stripe.connection == nullptr) {
    stripe.connection = std::make_unique<FrameConnection>(resources_.blocks);
    if (IsLimited(KeyOf(stripe).stripe)) resources_.stripes.AddStripe(peer_);
    is_unreachable_[KeyOf(stripe).stripe] = false;
  } else {
    Log(LogLevel::kInfo, resources_.rank,
        fmt::format("has replaced a connection to rank {} by one to {}", peer_,
                    channel.peer_name()));
  }
  Unwatch(stripe);
  stripe.connection->Attach(std::move(channel), resumes);
  stripe.traffic = {};
  stripe.retry_at = TimePoint::max();
  stripe.stalls.is_current = stripe.is_paused = false;
  UpdateEvents(stripe, EPOLLIN);
}

void PeerLink::Unwatch(Stripe& stripe) {
  if (stripe.channel() == nullptr) return;
  UpdateEvents(stripe, 0);
  resources_.close_on_fork.Remove(stripe.channel()->fd());
}

void PeerLink::Repair(Stripe& stripe, DialKind kind) {
  stripe.break_cause = stripe.connection->read_error();
  Unwatch(stripe);
  stripe.connection->Detach();
  StartDialing(stripe, kind);
}

// A stalled channel stays in use until its replacement is ready, because an outage stops both. The
// second check excludes a single lost packet after an idle period.
void PeerLink::CheckConnections() {
  for (Stripe& stripe : stripes_) {
    if (Now() >= stripe.retry_at && !stripe.is_dialing && !is_leaving_) {
      stripe.retry_at = Now() + kRouteRetryInterval;
      stripe.connection ? StartDialing(stripe, DialKind::kReturn) : Dial(KeyOf(stripe).stripe);
    }
    if (!stripe.is_confirmed || stripe.is_broken()) continue;
    if (!stripe.has_said_goodbye) stripe.connection->AcknowledgeIfDue(/*is_eager=*/true);
    // A handshake on a busy link includes the queue. Ranks would then choose unequal windows.
    round_trip_ = std::min(round_trip_, MinRoundTrip(stripe.channel()->fd()));
    const bool is_stalled = UnacknowledgedTime(stripe.channel()->fd()) >= kStallTime;
    CheckPacketSize(stripe, is_stalled && !stripe.stalls.is_current);
    if (std::exchange(stripe.stalls.is_current, is_stalled) && is_stalled && !stripe.is_dialing) {
      StartDialing(stripe, DialKind::kRepair);
    }
  }
}

// A handshake has only small packets. If they pass and the data of three channels in a row does
// not, the path drops large packets without telling the sender.
void PeerLink::CheckPacketSize(Stripe& stripe, bool has_stalled) {
  constexpr int kSmallPacketBytes = 1280, kMuchDataBytes = 64 << 10;
  if (!has_stalled && stripe.stalls.empty_channels == 0) return;
  const int fd = stripe.channel()->fd();
  const bool has_warned = loses_large_packets();
  if (has_stalled && UnacknowledgedBytes(fd) > kSmallPacketBytes) ++stripe.stalls.empty_channels;
  if (SendTotalsOf(fd).acknowledged_bytes > kMuchDataBytes) stripe.stalls.empty_channels = 0;
  if (has_warned || !loses_large_packets()) return;
  Log(LogLevel::kWarning, resources_.rank,
      fmt::format("small packets reach rank {} at {}, but large packets are lost. The MTU of {} "
                  "bytes is probably too large for a switch or tunnel on the path; lower it on all "
                  "hosts with `ip link set CARD mtu BYTES`",
                  peer_, stripe.channel()->peer_name(), PathMtu(fd)));
}

bool PeerLink::loses_large_packets() const {
  return std::ranges::any_of(stripes_, [](auto& each) { return each.stalls.empty_channels >= 3; });
}

void PeerLink::CloseStripe() {
  for (std::size_t index = stripes_.size() - 2; index > 0; --index) {
    Stripe& stripe = stripes_[index];
    if (stripe.connection == nullptr && stripe.is_dialing) return StopDialing(stripe);
    if (stripe.connection != nullptr && !stripe.closing.has_begun) return BeginClosing(stripe);
  }
  Check(false, "a donor has a stripe");
}

void PeerLink::BeginClosing(Stripe& stripe) {
  if (!std::exchange(stripe.closing.has_begun, true)) resources_.stripes.RemoveStripe(peer_);
}

// Either end may begin, and both take the same steps:
//
//   1. An end sends kClose on the stripe, after its last chunk.
//   2. Once it has read the peer's kClose, it sends kDrained.
//   3. Once it also has the peer's kDrained, all chunks of both directions have arrived. It stops
//      reading and repairing the stripe, and sends kReleased.
//   4. Once it has the peer's kReleased, it closes the socket, which the peer no longer reads.
//
// A reset before step 3 is repaired as usual. The frames of steps 2 and 3 take the primary
// connection, because no end could know that the last frame on the stripe has arrived.
void PeerLink::ContinueClosing(Stripe& stripe) {
  using enum TransportFrame::Kind;
  FrameConnection& connection = *stripe.connection;
  auto& closing = stripe.closing;
  if (is_leaving_ || connection.is_transferring()) return;
  if (!closing.has_sent_close) {
    if (!stripe.is_confirmed || !connection.is_idle()) return;
    connection.Append({.kind = kClose});
    closing.has_sent_close = true;
  }
  if (!closing.has_heard_close) return;
  const std::uint16_t index = KeyOf(stripe).stripe;
  if (!std::exchange(closing.has_sent_drained, true)) {
    frames_.push_back({.kind = kDrained, .value = index});
  }
  if (!closing.has_heard_drained) return;
  if (!std::exchange(closing.has_sent_released, true)) {
    StopDialing(stripe);
    connection.SetReading(false);
    stripe.is_confirmed = false;
    stripe.retry_at = TimePoint::max();
    frames_.push_back({.kind = kReleased, .value = index});
  }
  if (closing.has_heard_released) Disconnect(stripe);
}

Status PeerLink::HandleClosingFrame(Stripe& stripe, const TransportFrame& frame) {
  using enum TransportFrame::Kind;
  const std::size_t index = frame.kind == kClose ? KeyOf(stripe).stripe : frame.value;
  if (!IsLimited(index)) return InvalidFrame(frame, "a connection that cannot be closed");
  auto& closing = stripes_[index].closing;
  if (frame.kind == kClose && !closing.has_heard_close) {
    closing.has_heard_close = true;
    BeginClosing(stripe);
  } else if (frame.kind == kDrained && closing.has_sent_close && !closing.has_heard_drained) {
    closing.has_heard_drained = true;
  } else if (frame.kind == kReleased && closing.has_sent_drained && closing.has_heard_drained) {
    closing.has_heard_released = true;
  } else {
    return InvalidFrame(frame, "a kind that is out of sequence");
  }
  return Status::Ok();
}

void PeerLink::Disconnect(Stripe& stripe) {
  if (stripe.connection == nullptr) return;
  Unwatch(stripe);
  if (IsLimited(KeyOf(stripe).stripe) && !stripe.closing.has_begun) {
    resources_.stripes.RemoveStripe(peer_);
  }
  stripe = Stripe();
}

// A socket without events leaves the epoll set, which would otherwise keep reporting its errors.
void PeerLink::UpdateEvents(Stripe& stripe, std::uint32_t events) {
  if (events == stripe.events) return;
  const int operation = events == 0          ? EPOLL_CTL_DEL
                        : stripe.events == 0 ? EPOLL_CTL_ADD
                                             : EPOLL_CTL_MOD;
  stripe.events = events;
  const int fd = stripe.channel()->fd();
  if (!EpollControl(resources_.epoll.get(), operation, fd, events, ToEventData(KeyOf(stripe)))) {
    SetOutcome(Error(StatusCode::kPeerFailed, "{}: cannot watch the connection: {}", address_,
                     std::strerror(errno)));
  }
}

}  // namespace hora
