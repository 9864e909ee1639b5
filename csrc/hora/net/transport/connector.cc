#include "hora/net/transport/connector.h"

#include <sys/epoll.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <utility>

#include "hora/base/format.h"
#include "hora/net/socket/network_interface.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {
namespace {

constexpr Duration kMinDialPause = std::chrono::milliseconds(2);  // between two attempts
constexpr Duration kMaxDialPause = std::chrono::seconds(1);
constexpr Duration kSynTimeout = std::chrono::seconds(3);  // long enough to retransmit a lost SYN
constexpr std::uint64_t kAcceptorEvent = ~std::uint64_t{0};

tl::unexpected<Status> Retry(std::string reason) {
  return Fail(Status(StatusCode::kTimeout, std::move(reason)));
}

}  // namespace

Connector::Connector(TcpTransportOptions options, UniqueFd epoll)
    : options_(std::move(options)), epoll_(std::move(epoll)) {}

Result<std::unique_ptr<Connector>> Connector::Listen(const TcpTransportOptions& options) {
  if (options.bind.empty()) {
    return Fail(Status(StatusCode::kInvalidArgument, "cannot listen: no address was given"));
  }
  std::unique_ptr<Connector> connector(
      new Connector(options, UniqueFd(epoll_create1(EPOLL_CLOEXEC))));
  for (const SocketAddress& address : options.bind) {
    auto acceptor = Acceptor::Open(address, {.credentials = options.credentials,
                                             .rank = options.rank,
                                             .control = options.control,
                                             .data = options.data});
    if (!acceptor) return Fail(std::move(acceptor.error()));
    epoll_event event{.events = EPOLLIN, .data = {.u64 = kAcceptorEvent}};
    if (epoll_ctl(connector->fd(), EPOLL_CTL_ADD, (*acceptor)->fd(), &event) != 0) {
      return Fail(Error(StatusCode::kResource, "cannot watch the listener at {}: {}",
                        (*acceptor)->address().ToString(), std::strerror(errno)));
    }
    connector->acceptors_.push_back(std::move(*acceptor));
  }
  return connector;
}

std::vector<SocketAddress> Connector::addresses() const {
  std::vector<SocketAddress> addresses;
  for (const auto& acceptor : acceptors_) addresses.push_back(acceptor->address());
  return addresses;
}

void Connector::Begin(std::uint64_t generation,
                      std::vector<std::vector<SocketAddress>> addresses_by_rank) {
  generation_ = generation;
  addresses_ = std::move(addresses_by_rank);
  for (const auto& acceptor : acceptors_) {
    acceptor->set_generation(generation);
    acceptor->SetJobSize(2 * static_cast<int>(addresses_.size()));  // one connection per plane
  }
}

std::size_t Connector::SharedInterfaces(int peer) const {
  return std::min(options_.bind.size(), addresses_[static_cast<std::size_t>(peer)].size());
}

SocketAddress Connector::AddressOf(const ConnectionKey& key, const PendingDial& dial) const {
  return WithLocalZone(options_.bind[dial.interface],
                       addresses_[static_cast<std::size_t>(key.peer)][dial.interface]);
}

SecurityMode Connector::ModeOf(Plane plane) const {
  return plane == Plane::kControl ? options_.control : options_.data;
}

void Connector::StartDial(const ConnectionKey& key) {
  const auto turn = static_cast<std::size_t>(options_.rank + key.peer + key.stripe);
  dials_.try_emplace(key, PendingDial{.interface = turn % SharedInterfaces(key.peer),
                                      .deadline = RunningDeadline(Now() + options_.connect_timeout),
                                      .backoff = kMinDialPause});
}

void Connector::CancelDial(const ConnectionKey& key) {
  const auto found = dials_.find(key);
  if (found == dials_.end()) return;
  EndAttempt(found->second);
  dials_.erase(found);
}

TimePoint Connector::deadline() const {
  TimePoint earliest = TimePoint::max();
  for (const auto& acceptor : acceptors_) earliest = std::min(earliest, acceptor->deadline());
  for (const auto& [key, dial] : dials_) {
    earliest = std::min({earliest, dial.timer, dial.deadline.next_check()});
  }
  return earliest;
}

Connector::Results Connector::Poll() {
  Results results;
  // Timers are compared with the time before the events, so that a slow round causes no timeout.
  const TimePoint now = Now();
  for (auto& [key, dial] : dials_) dial.deadline.Check(now);
  std::vector<epoll_event> events(dials_.size() + acceptors_.size());
  const int count = epoll_wait(epoll_.get(), events.data(), static_cast<int>(events.size()), 0);
  bool has_connections = false;
  for (const epoll_event& event : std::span(events).first(std::max(count, 0))) {
    if (event.data.u64 == kAcceptorEvent) {
      has_connections = true;
      continue;
    }
    const ConnectionKey key = FromEventData(event.data.u64);
    Settle(key, Continue(key, dials_.at(key)), results);
  }
  for (auto entry = dials_.begin(); entry != dials_.end();) {
    const ConnectionKey key = entry->first;
    PendingDial& dial = (entry++)->second;
    if (now < std::min(dial.timer, dial.deadline.time())) continue;
    if (dial.may_be_admitted()) {
      results.dialed.push_back({key, Fail(TimeoutError(key, dial)), /*continues=*/true});
      dial.deadline = RunningDeadline(now + options_.connect_timeout);
      continue;
    }
    const bool starts = dial.fd < 0 && (now < dial.deadline.time() || dial.last_error.empty());
    Settle(key, starts ? Connect(key, dial) : Fail(TimeoutError(key, dial)), results);
  }
  for (const auto& acceptor : acceptors_) {
    if (has_connections || acceptor->deadline() <= now) PollAcceptor(*acceptor, results);
  }
  return results;
}

Result<bool> Connector::Connect(const ConnectionKey& key, PendingDial& dial) {
  // With one interface, the routing table selects the source address.
  const bool binds = SharedInterfaces(key.peer) > 1;
  Result<UniqueFd> socket =
      BeginDial(AddressOf(key, dial), binds ? options_.bind[dial.interface] : SocketAddress());
  if (!socket) return Fail(std::move(socket.error()));
  epoll_event event{.events = EPOLLOUT, .data = {.u64 = ToEventData(key)}};
  if (epoll_ctl(epoll_.get(), EPOLL_CTL_ADD, socket->get(), &event) != 0) {
    return Retry(fmt::format("{}: cannot watch the socket: {}", AddressOf(key, dial).ToString(),
                             std::strerror(errno)));
  }
  dial.socket = std::move(*socket);
  dial.fd = dial.socket.get();
  dial.timer = Now() + kSynTimeout;
  close_on_fork_.Add(dial.fd);
  return false;
}

Result<bool> Connector::Continue(const ConnectionKey& key, PendingDial& dial) {
  if (dial.socket.valid()) {
    const SocketAddress address = AddressOf(key, dial);
    if (Status status = EndDial(dial.fd, address); !status.ok()) return Fail(std::move(status));
    const ChannelId channel_id{
        .kind = key.plane == Plane::kControl ? ChannelId::Kind::kControl : ChannelId::Kind::kData,
        .stripe = key.stripe};
    dial.handshake.emplace(
        std::move(dial.socket),
        Handshake::Options{
            .role = Handshake::Role::kDialer,
            .security_mode = ModeOf(key.plane),
            .credentials = options_.credentials,
            .self = {.rank = options_.rank, .generation = generation_, .channel_id = channel_id},
            .peer_name = address.ToString()});
    dial.timer = TimePoint::max();  // a new attempt would only add to the load of a slow peer
  }
  if (dial.handshake) {
    const Handshake::Progress progress = dial.handshake->Advance();
    if (progress == Handshake::Progress::kFailed) {
      const Status& failure = dial.handshake->failure();
      return failure.code() == StatusCode::kInvalidArgument ? Fail(failure)
                                                            : Retry(failure.message());
    }
    Await(key, dial, progress == Handshake::Progress::kWantsWrite ? EPOLLOUT : EPOLLIN);
    if (progress != Handshake::Progress::kDone) return false;
    if (Status status = CheckListener(key, dial); !status.ok()) return Fail(std::move(status));
    dial.channel = dial.handshake->Take();
    dial.handshake.reset();
  }
  return ReadAdmission(key, dial);
}

Status Connector::CheckListener(const ConnectionKey& key, const PendingDial& dial) const {
  const PeerInfo& remote = dial.handshake->peer();
  const std::string name = AddressOf(key, dial).ToString();
  if (remote.rank != key.peer) {
    return Error(StatusCode::kPeerFailed, "{}: rank {} listens there instead", name, remote.rank);
  }
  if (remote.generation > generation_) {
    return Error(StatusCode::kPeerFailed,
                 "{}: the peer is in generation {}, but this process is still in {}: the other "
                 "ranks have completed a new rendezvous without this process",
                 name, remote.generation, generation_);
  }
  if (remote.generation < generation_) {
    return Error(StatusCode::kPeerFailed,
                 "{}: the peer is in generation {}, this process in {}: the peer has not completed "
                 "the last rendezvous",
                 name, remote.generation, generation_);
  }
  return Status::Ok();
}

Result<bool> Connector::ReadAdmission(const ConnectionKey& key, PendingDial& dial) {
  std::array<std::byte, 1> reply{};
  const Result<std::size_t> got = dial.channel->Read(reply);
  if (!got) return Retry(got.error().message());
  if (*got == 0) return false;
  const std::string& name = dial.channel->peer_name();
  switch (static_cast<Admission>(reply[0])) {
    case Admission::kAccepted:
      return true;
    case Admission::kDuplicate:
      // The peer's connection ends this dial. Another attempt only detects that the peer has died.
      dial.backoff = kMaxDialPause;
      return Retry(
          fmt::format("{}: timed out waiting for the peer to connect to {}; check that it "
                      "can reach that address",
                      name, acceptors_[dial.interface]->address().ToString()));
    case Admission::kAtCapacity:
    case Admission::kClosed:
      return Fail(Error(StatusCode::kShutDown, "{}: the peer {}", name,
                        key.stripe == 0 ? "has shut down" : "accepts no more stripes"));
    case Admission::kFailed:
      return Fail(
          Error(StatusCode::kPeerFailed, "{}: the peer has declared this process failed", name));
    default:
      return Fail(Error(StatusCode::kPeerFailed,
                        "{}: the peer rejected this channel (reply {}); check that all ranks were "
                        "started with the same settings",
                        name, std::to_integer<int>(reply[0])));
  }
}

Status Connector::TimeoutError(const ConnectionKey& key, const PendingDial& dial) const {
  const SocketAddress address = AddressOf(key, dial);
  if (dial.socket.valid() && (dial.last_error.empty() || dial.timer <= Now())) {
    return DialError(address, ETIMEDOUT);
  }
  if (!dial.last_error.empty()) return {StatusCode::kTimeout, dial.last_error};
  return Error(StatusCode::kTimeout,
               "{}: the handshake timed out; the peer has not completed the rendezvous, is stopped "
               "or overloaded, or is not a member of job '{}'",
               address.ToString(), options_.credentials.job_id);
}

void Connector::Settle(const ConnectionKey& key, Result<bool> outcome, Results& results) {
  if (outcome && !*outcome) return;
  PendingDial& dial = dials_.at(key);
  if (outcome) {
    results.dialed.push_back({key, std::move(*dial.channel)});
    return CancelDial(key);
  }
  const Status& error = outcome.error();
  // The hosts may share only their first network.
  const bool falls_back = key.stripe == 0 && dial.interface != 0 && !dial.channel;
  if ((falls_back || error.code() == StatusCode::kTimeout) && Now() < dial.deadline.time()) {
    EndAttempt(dial);
    if (falls_back) dial.interface = 0;
    dial.last_error = error.message();
    dial.timer = Now() + dial.backoff;
    dial.backoff = std::min(2 * dial.backoff, kMaxDialPause);
    return;
  }
  results.dialed.push_back({key, Fail(error)});
  CancelDial(key);
}

void Connector::Await(const ConnectionKey& key, const PendingDial& dial,
                      std::uint32_t events) const {
  epoll_event event{.events = events, .data = {.u64 = ToEventData(key)}};
  epoll_ctl(epoll_.get(), EPOLL_CTL_MOD, dial.fd, &event);
}

void Connector::EndAttempt(PendingDial& dial) {
  if (dial.fd < 0) return;
  epoll_ctl(epoll_.get(), EPOLL_CTL_DEL, dial.fd, nullptr);
  close_on_fork_.Remove(std::exchange(dial.fd, -1));
  dial.socket = UniqueFd();
  dial.handshake.reset();
  dial.channel.reset();
}

void Connector::PollAcceptor(Acceptor& acceptor, Results& results) {
  for (AcceptedConnection& accepted : acceptor.Poll()) {
    const ChannelId& id = accepted.peer.channel_id;
    const ConnectionKey key{
        .peer = accepted.peer.rank,
        .plane = id.kind == ChannelId::Kind::kControl ? Plane::kControl : Plane::kData,
        .stripe = id.stripe};
    const bool is_peer = key.peer >= 0 && key.peer != options_.rank &&
                         static_cast<std::size_t>(key.peer) < addresses_.size();
    const bool is_plane = id.kind == ChannelId::Kind::kData ||
                          (key.plane == Plane::kControl && options_.control != options_.data);
    if (accepted.peer.generation != generation_) {
      Reply(accepted.channel, Admission::kOtherGeneration);
    } else if (!is_peer || !is_plane || accepted.channel.security_mode() != ModeOf(key.plane)) {
      Reply(accepted.channel, Admission::kInvalidChannel);
    } else {
      results.accepted.push_back({key, std::move(accepted.channel)});
    }
  }
}

// One byte fits into a new socket's buffer. If the write fails anyway, the dialer retries.
bool Connector::Reply(Channel& channel, Admission admission) {
  const std::array<std::byte, 1> reply{static_cast<std::byte>(admission)};
  return channel.Write(reply).value_or(0) == reply.size() && channel.Flush().value_or(false);
}

void Connector::CloseInForkedChild() const noexcept {
  for (const auto& acceptor : acceptors_) acceptor->CloseInForkedChild();
  close_on_fork_.CloseAll();
  close(epoll_.get());
}

}  // namespace hora
