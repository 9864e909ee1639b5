// The methods of PeerLink that open, replace and close its connections.
#include <sys/epoll.h>

#include <algorithm>
#include <cerrno>
#include <cstring>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/net/socket/tcp_socket.h"
#include "hora/net/transport/peer_link.h"

namespace hora {
namespace {

// A channel is stalled if the kernel has retransmitted for this long without an acknowledgment.
constexpr Duration kStallTime = std::chrono::seconds(1);

}  // namespace

ConnectionKey PeerLink::KeyOf(const Stripe& stripe) const {
  return {peer_, plane_, static_cast<std::uint16_t>(&stripe - stripes_.data())};
}

void PeerLink::Dial(std::size_t index) {
  Stripe& stripe = stripes_[index];
  if (stripe.is_dialing || stripe.connection != nullptr) return;
  if (IsLimited(index) && resources_.free_stripes <= 0) return;
  if (IsLimited(index)) --resources_.free_stripes;
  StartDialing(stripe);
}

void PeerLink::StartDialing(Stripe& stripe) {
  stripe.is_dialing = true;
  resources_.dial_requests.push_back(
      {.key = KeyOf(stripe), .resumes = stripe.connection != nullptr});
  resources_.needs_thread = true;
}

void PeerLink::StopDialing(Stripe& stripe) {
  if (!std::exchange(stripe.is_dialing, false)) return;
  if (IsLimited(KeyOf(stripe).stripe) && stripe.connection == nullptr) ++resources_.free_stripes;
  resources_.dial_requests.push_back({.key = KeyOf(stripe), .cancels = true});
  resources_.needs_thread = true;
}

bool PeerLink::NeedsDial(std::uint16_t index) const {
  const Stripe& stripe = stripes_[index];
  return stripe.is_dialing && (stripe.is_broken() || (index == 0 && !is_connected()));
}

void PeerLink::Redial(std::uint16_t index) { StartDialing(stripes_[index]); }

bool PeerLink::IgnoreDialTimeout(bool continues) {
  if (is_connected() || is_watched() || !is_flushed() || receiver_.is_waiting() || is_leaving_) {
    return false;
  }
  if (!continues) stripes_[0].is_dialing = false;
  return true;
}

void PeerLink::HandleDialed(std::uint16_t index, Result<Channel> channel) {
  Stripe& stripe = stripes_[index];
  if (!stripe.is_dialing) return;
  StopDialing(stripe);
  if (!channel) return HandleDialError(stripe, channel.error());
  const bool resumes = stripe.connection != nullptr;
  Attach(stripe, std::move(*channel), resumes);
  stripe.is_confirmed = true;
  if (index > 0 && !resumes) stripe.connection->Append({.kind = TransportFrame::Kind::kHeartbeat});
}

void PeerLink::HandleDialError(Stripe& stripe, const Status& error) {
  const bool has_shut_down = error.code() == StatusCode::kShutDown;
  const std::uint16_t index = KeyOf(stripe).stripe;
  if (stripe.channel() != nullptr) return;  // a stalled channel may still recover
  if (index > 0 && !stripe.is_broken()) {
    return Log(has_shut_down ? LogLevel::kDebug : LogLevel::kInfo, resources_.rank,
               fmt::format("continuing without stripe {} to rank {} at {}", index, peer_,
                           error.message()));
  }
  if (has_shut_down) return SetOutcome(error);
  if (!stripe.is_broken()) {
    return SetOutcome(Status(StatusCode::kPeerFailed, error.message(), ErrorReason::kUnreachable,
                             RankSet::Of(peer_)));
  }
  HandleBroken(stripe, Error(error, "{}. Reconnecting has failed: {}", stripe.break_cause.message(),
                             error.message()));
}

Admission PeerLink::Admit(std::size_t index, bool resumes) const {
  if (index >= stripes_.size()) return Admission::kInvalidChannel;
  if (!outcome_.ok()) {
    return outcome_.code() == StatusCode::kShutDown ? Admission::kClosed : Admission::kFailed;
  }
  const Stripe& stripe = stripes_[index];
  // If both ends dial, the connection of the higher rank is used. Only a dial that resumes can
  // continue a connection, so it takes precedence over one that does not.
  const bool has_state = stripe.connection != nullptr;
  if (has_state != resumes) return resumes ? Admission::kAccepted : Admission::kDuplicate;
  if (stripe.is_dialing && resources_.rank > peer_) return Admission::kDuplicate;
  const bool has_room = !IsLimited(index) || stripe.is_dialing || resources_.free_stripes > 0;
  return index == 0 || resumes || (has_room && !is_leaving_) ? Admission::kAccepted
                                                             : Admission::kAtCapacity;
}

void PeerLink::HandleAccepted(std::uint16_t index, Channel channel, bool resumes) {
  const Admission admission = Admit(index, resumes);
  const bool has_replied = Connector::Reply(channel, admission);
  if (admission == Admission::kDuplicate) {
    // The dialer may have lost this connection before its admission. A frame provokes the reset.
    Stripe& stripe = stripes_[index];
    if (stripe.connection != nullptr && !stripe.has_said_goodbye) {
      stripe.connection->Append({.kind = TransportFrame::Kind::kHeartbeat});
    }
  }
  if (!has_replied || admission != Admission::kAccepted) return;
  Stripe& stripe = stripes_[index];
  StopDialing(stripe);
  Attach(stripe, std::move(channel), resumes);
  stripe.is_confirmed = index == 0 || resumes;
}

void PeerLink::Attach(Stripe& stripe, Channel channel, bool resumes) {
  PrepareForBursts(channel.fd());
  RetransmitWithin(channel.fd(), resources_.settings.heartbeat_timeout);
  round_trip_ = MinRoundTrip(channel.fd());
  stripe.congestion_control = {};
  stripe.congestion_control.Update(channel.fd());
  resources_.round_trip = std::max(resources_.round_trip, round_trip_);
  resources_.close_on_fork.Add(channel.fd());
  resources_.needs_thread = true;  // the heartbeat period may change
  if (stripe.connection == nullptr) {
    stripe.connection = std::make_unique<FrameConnection>(resources_.blocks);
    if (IsLimited(KeyOf(stripe).stripe)) --resources_.free_stripes;
  } else {
    Log(LogLevel::kInfo, resources_.rank,
        fmt::format("has replaced a connection to rank {} by one to {}", peer_,
                    channel.peer_name()));
  }
  Unwatch(stripe);
  stripe.connection->Attach(std::move(channel), resumes);
  stripe.rate = {};
  stripe.was_stalled = stripe.is_paused = false;
  UpdateEvents(stripe, EPOLLIN);
}

void PeerLink::Unwatch(Stripe& stripe) {
  if (stripe.channel() == nullptr) return;
  UpdateEvents(stripe, 0);
  resources_.close_on_fork.Remove(stripe.channel()->fd());
}

void PeerLink::Repair(Stripe& stripe) {
  stripe.break_cause = stripe.connection->read_error();
  Unwatch(stripe);
  stripe.connection->Detach();
  if (!stripe.is_dialing) StartDialing(stripe);
}

// A stalled channel stays in use until its replacement is ready, because an outage stops both. The
// second check excludes a single lost packet after an idle period.
void PeerLink::CheckConnections() {
  for (Stripe& stripe : stripes_) {
    if (!stripe.is_confirmed || stripe.is_broken()) continue;
    if (!stripe.has_said_goodbye) stripe.connection->AcknowledgeIfDue(/*is_idle_time=*/true);
    // A handshake on a busy link includes the queue. Ranks would then choose unequal windows.
    round_trip_ = std::min(round_trip_, MinRoundTrip(stripe.channel()->fd()));
    stripe.congestion_control.Update(stripe.channel()->fd());
    const bool is_stalled = UnacknowledgedTime(stripe.channel()->fd()) >= kStallTime;
    if (std::exchange(stripe.was_stalled, is_stalled) && is_stalled && !stripe.is_dialing) {
      StartDialing(stripe);
    }
  }
}

void PeerLink::Disconnect(Stripe& stripe) {
  if (stripe.connection == nullptr) return;
  Unwatch(stripe);
  if (IsLimited(KeyOf(stripe).stripe)) ++resources_.free_stripes;
  stripe = Stripe();
}

// A socket without events leaves the epoll set, which would otherwise keep reporting its errors.
void PeerLink::UpdateEvents(Stripe& stripe, std::uint32_t events) {
  if (events == stripe.events) return;
  const int operation = events == 0          ? EPOLL_CTL_DEL
                        : stripe.events == 0 ? EPOLL_CTL_ADD
                                             : EPOLL_CTL_MOD;
  stripe.events = events;
  epoll_event event{.events = events, .data = {.u64 = ToEventData(KeyOf(stripe))}};
  if (epoll_ctl(resources_.epoll.get(), operation, stripe.channel()->fd(), &event) != 0) {
    SetOutcome(Error(StatusCode::kPeerFailed, "{}: cannot watch the connection: {}", address_,
                     std::strerror(errno)));
  }
}

}  // namespace hora
