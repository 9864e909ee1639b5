#include "hora/net/transport/connector.h"

#include <sys/epoll.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/network_interface.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {
namespace {

constexpr Duration kMinDialPause = std::chrono::milliseconds(2);  // between two attempts
constexpr Duration kMaxDialPause = std::chrono::seconds(1);
constexpr Duration kMaxRefusedDialPause = std::chrono::milliseconds(100);
constexpr Duration kWarnAfter = std::chrono::seconds(5);
constexpr Duration kWarningInterval = std::chrono::seconds(60);  // for all peers together
constexpr std::uint64_t kAcceptorEvent = ~std::uint64_t{0};

tl::unexpected<Status> Retry(std::string reason) {
  return Fail(Status(StatusCode::kTimeout, std::move(reason)));
}

}  // namespace

Connector::Connector(TcpTransportOptions options, UniqueFd epoll,
                     std::unique_ptr<Acceptor> acceptor)
    : options_(std::move(options)), epoll_(std::move(epoll)), acceptor_(std::move(acceptor)) {}

Result<std::unique_ptr<Connector>> Connector::Listen(const TcpTransportOptions& options) {
  auto acceptor = Acceptor::Open(TcpListener::OpenAll(options.bind, options.also_bind),
                                 {.credentials = options.credentials,
                                  .rank = options.rank,
                                  .control = options.control,
                                  .data = options.data});
  if (!acceptor) return Fail(std::move(acceptor.error()));
  UniqueFd epoll(epoll_create1(EPOLL_CLOEXEC));
  if (!EpollControl(epoll.get(), EPOLL_CTL_ADD, (*acceptor)->fd(), EPOLLIN, kAcceptorEvent)) {
    return Fail(Error(StatusCode::kResource, "cannot watch the listener at {}: {}",
                      (*acceptor)->address().ToString(), std::strerror(errno)));
  }
  return std::unique_ptr<Connector>(new Connector(options, std::move(epoll), std::move(*acceptor)));
}

void Connector::Begin(std::uint64_t generation,
                      std::vector<std::vector<SocketAddress>> addresses_by_rank,
                      std::vector<std::vector<SocketAddress>> alternatives_by_rank) {
  generation_ = generation;
  addresses_ = std::move(addresses_by_rank);
  alternatives_ = std::move(alternatives_by_rank);
  while (alternatives_.size() < addresses_.size()) {
    alternatives_.push_back({addresses_[alternatives_.size()].front()});
  }
  acceptor_->set_generation(generation);
  // Every peer may dial all of its connections at the same time.
  const std::size_t interfaces = options_.bind.size();
  acceptor_->ExpectConnections(addresses_.size() * (MaxConnections(Plane::kControl, interfaces) +
                                                    MaxConnections(Plane::kData, interfaces)));
}

SecurityMode Connector::ModeOf(Plane plane) const {
  return plane == Plane::kControl ? options_.control : options_.data;
}

// With one interface, the routing table selects the source address.
DialRace::Route Connector::PreferredRoute(const ConnectionKey& key) const {
  const auto peer = static_cast<std::size_t>(key.peer);
  const std::size_t shared = std::min(options_.bind.size(), addresses_[peer].size());
  const std::size_t interface =
      static_cast<std::size_t>(options_.rank + key.peer + key.stripe) % shared;
  const SocketAddress& from = options_.bind[interface];
  const SocketAddress to = WithLocalZone(from, addresses_[peer][interface]);
  if (shared > 1 && to.family() == from.family()) return {.to = to, .from = from};
  return {.to = alternatives_[peer].front()};
}

void Connector::StartDial(const ConnectionKey& key, DialKind kind) {
  if (const auto running = dials_.find(key); running != dials_.end()) {
    DialKind& current = running->second.kind;
    if (current != DialKind::kReturn && kind == DialKind::kReopen) current = kind;
    if (current != DialKind::kReturn || kind == DialKind::kReturn) return;
    CancelDial(key);
  }
  const auto peer = static_cast<std::size_t>(key.peer);
  const DialRace::Route own = PreferredRoute(key);
  PendingDial dial{.routes = {own},
                   .kind = kind,
                   .deadline = RunningDeadline(Now() + options_.connect_timeout),
                   .retries = {.backoff = kMinDialPause}};
  const auto add = [&](const SocketAddress& to) {
    if (std::ranges::count(dial.routes, to, &DialRace::Route::to) == 0) dial.routes.push_back({to});
  };
  // The hosts may share only some of their networks. An additional stripe is not worth a detour.
  const bool is_optional = key.stripe > 0 && own.from.IsSet() && own.from != options_.bind[0];
  if (kind == DialKind::kRepair || (kind == DialKind::kFirst && !is_optional) ||
      (kind == DialKind::kReopen && unreachable_.contains(own.to.HostToString()))) {
    std::ranges::for_each(alternatives_[peer], add);
    if (kind != DialKind::kFirst) std::ranges::for_each(addresses_[peer], add);
    dial.first_alternative = own.to != alternatives_[peer].front() ? 1 : 0;
  }
  dials_.emplace(key, std::move(dial));
}

// Warns once when a preferred address stops working, and once when it works again.
void Connector::ReportRoute(const ConnectionKey& key, const std::string& used) {
  const std::string host = PreferredRoute(key).to.HostToString();
  if (used == host ? unreachable_.erase(host) == 0 : !unreachable_.insert(host).second) return;
  Log(LogLevel::kWarning, options_.rank,
      used == host ? fmt::format("reaches rank {} at {} again", key.peer, host)
                   : fmt::format("cannot reach rank {} at {}, and uses {} until it can. Check that "
                                 "link, or name others with --network-interfaces",
                                 key.peer, host, used));
}

void Connector::CancelDial(const ConnectionKey& key) {
  const auto found = dials_.find(key);
  if (found == dials_.end()) return;
  EndAttempt(found->second);
  dials_.erase(found);
}

TimePoint Connector::deadline() const {
  TimePoint earliest = acceptor_->deadline();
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
  std::vector<epoll_event> events(dials_.size() + 1);
  const int count = epoll_wait(epoll_.get(), events.data(), static_cast<int>(events.size()), 0);
  bool has_connections = false;
  for (const epoll_event& event : std::span(events).first(std::max(count, 0))) {
    if (event.data.u64 == kAcceptorEvent) {
      has_connections = true;
      continue;
    }
    const ConnectionKey key = FromEventData(event.data.u64);
    // Another socket of the same race may have ended the attempt.
    const auto found = dials_.find(key);
    if (found == dials_.end() || (!found->second.race && found->second.fd < 0)) continue;
    Settle(key, Continue(key, found->second), results);
  }
  for (auto entry = dials_.begin(); entry != dials_.end();) {
    const ConnectionKey key = entry->first;
    PendingDial& dial = (entry++)->second;
    if (now < std::min(dial.timer, dial.deadline.time())) continue;
    if (dial.fd >= 0 && now < dial.deadline.time()) {  // a firewall may drop this connection
      dial.retries.handshake_timeout *= 2;
      if (dial.kind == DialKind::kReopen) dial.kind = DialKind::kRepair;  // the peer may be stopped
      dial.retries.last_error.clear();
      Settle(key, Fail(TimeoutError(dial)), results);
      continue;
    }
    if (dial.may_be_admitted() && dial.kind != DialKind::kReturn) {
      results.dialed.push_back({key, Fail(TimeoutError(dial)), /*continues=*/true});
      dial.deadline = RunningDeadline(now + options_.connect_timeout);
      continue;
    }
    const bool is_first = !dial.race && dial.retries.last_error.empty();
    const bool connects = dial.fd < 0 && (now < dial.deadline.time() || is_first);
    Settle(key, connects ? Race(key, dial) : Fail(TimeoutError(dial)), results);
  }
  if (has_connections || acceptor_->deadline() <= now) PollAcceptor(results);
  return results;
}

// Returns the error of the attempt. Without a new stripe, the job continues.
Status Connector::HandleFailedRace(const ConnectionKey& key, PendingDial& dial) {
  const std::size_t decisive = std::min(dial.first_alternative, dial.routes.size() - 1);
  Status error = dial.race->ToStatus(decisive);
  const bool is_optional = dial.kind == DialKind::kFirst && key.stripe > 0;
  if (is_optional && dial.routes[0].from.IsSet()) ReportRoute(key, "its other links");
  if (is_optional || dial.kind == DialKind::kReopen || dial.kind == DialKind::kReturn) return error;
  if (error.code() == StatusCode::kPeerFailed) {
    dial.retries.refused_since = std::min(dial.retries.refused_since, Now());
    const bool may_recover = retries_refusals_.load() && !dial.deadline.HasPassed() &&
                             Now() < dial.retries.refused_since + options_.refusal_timeout;
    dial.retries.backoff = std::min(dial.retries.backoff, kMaxRefusedDialPause);
    if (may_recover) return {StatusCode::kTimeout, error.message()};
    return Error(error, "{} (from {})", error.message(), acceptor_->address().HostToString());
  }
  if (error.code() == StatusCode::kTimeout &&
      Now() >= std::max(dial.start + kWarnAfter, next_warning_)) {
    next_warning_ = Now() + kWarningInterval;
    Log(LogLevel::kWarning, options_.rank,
        fmt::format("cannot connect to rank {} from {} for {:.0f} s, and keeps trying: {}. All "
                    "hosts must be able to reach each other; see --port-range and "
                    "--network-interfaces",
                    key.peer, acceptor_->address().HostToString(), Seconds(Now() - dial.start),
                    error.message()));
  }
  return error;
}

Result<bool> Connector::Race(const ConnectionKey& key, PendingDial& dial) {
  if (!dial.race) {
    dial.race = std::make_unique<DialRace>(dial.routes, [this, key](int fd, bool is_new) {
      if (!is_new) Unwatch(fd);
      return !is_new || Watch(key, fd);
    });
  }
  UniqueFd socket = dial.race->Advance();
  dial.timer = dial.race->deadline();
  if (!socket.valid()) {
    if (!dial.race->has_failed()) return false;
    return Fail(HandleFailedRace(key, dial));
  }
  dial.route = dial.race->winner();
  dial.race.reset();
  const std::string address = dial.routes[dial.route].to.ToString();
  if (!Watch(key, socket.get())) {
    return Retry(fmt::format("{}: cannot watch the socket: {}", address, std::strerror(errno)));
  }
  dial.fd = socket.get();
  const ChannelId channel_id{
      .kind = key.plane == Plane::kControl ? ChannelId::Kind::kControl : ChannelId::Kind::kData,
      .stripe = key.stripe,
      .listener = key.peer,
      .resumes = dial.kind != DialKind::kFirst};
  dial.handshake.emplace(std::move(socket), Handshake::Options{.role = Handshake::Role::kDialer,
                                                               .security_mode = ModeOf(key.plane),
                                                               .credentials = options_.credentials,
                                                               .self = {.rank = options_.rank,
                                                                        .generation = generation_,
                                                                        .channel_id = channel_id},
                                                               .peer_name = address});
  dial.timer = Now() + dial.retries.handshake_timeout;
  return Continue(key, dial);
}

Result<bool> Connector::Continue(const ConnectionKey& key, PendingDial& dial) {
  if (dial.race) return Race(key, dial);
  if (dial.handshake) {
    const Handshake::Progress progress = dial.handshake->Advance();
    if (progress == Handshake::Progress::kFailed) {
      const Status& failure = dial.handshake->failure();
      if (failure.code() == StatusCode::kInvalidArgument) return Fail(failure);
      // The address may belong to another host, so the next attempt tries it last.
      const auto route = dial.routes.begin() + static_cast<std::ptrdiff_t>(dial.route);
      if (!dial.handshake->has_valid_hello()) std::rotate(route, route + 1, dial.routes.end());
      return Retry(failure.message());
    }
    const std::uint32_t events = progress == Handshake::Progress::kWantsWrite ? EPOLLOUT : EPOLLIN;
    EpollControl(epoll_.get(), EPOLL_CTL_MOD, dial.fd, events, ToEventData(key));
    if (progress != Handshake::Progress::kDone) return false;
    if (Status status = CheckListener(key, dial); !status.ok()) {
      // Hosts in separate private networks may have the same address and port.
      if (dial.handshake->peer().rank == key.peer || dial.routes.size() == 1) return Fail(status);
      dial.routes.erase(dial.routes.begin() + static_cast<std::ptrdiff_t>(dial.route));
      return Retry(status.message());
    }
    dial.channel = dial.handshake->Take();
    dial.handshake.reset();
  }
  return ReadAdmission(key, dial);
}

Status Connector::CheckListener(const ConnectionKey& key, const PendingDial& dial) const {
  const PeerInfo& remote = dial.handshake->peer();
  const std::string name = dial.routes[dial.route].to.ToString();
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
      dial.retries.backoff = kMaxDialPause;
      return Retry(
          fmt::format("{}: timed out waiting for the peer to connect to {}; check that it "
                      "can reach that address",
                      name, acceptor_->address().ToString()));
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

Status Connector::TimeoutError(const PendingDial& dial) const {
  if (!dial.retries.last_error.empty()) return {StatusCode::kTimeout, dial.retries.last_error};
  if (dial.race) return {StatusCode::kTimeout, dial.race->ToStatus().message()};
  return Error(StatusCode::kTimeout,
               "{}: the handshake timed out; the peer has not completed the rendezvous, is stopped "
               "or overloaded, or is not a member of job '{}'",
               dial.routes[dial.route].to.ToString(), options_.credentials.job_id);
}

void Connector::Settle(const ConnectionKey& key, Result<bool> outcome, Results& results) {
  if (outcome && !*outcome) return;
  PendingDial& dial = dials_.at(key);
  if (outcome) {
    const SocketAddress& to = dial.routes[dial.route].to;
    ReportRoute(key, to.HostToString());
    results.dialed.push_back({key, *std::exchange(dial.channel, std::nullopt), /*continues=*/false,
                              /*is_detour=*/to != PreferredRoute(key).to});
    return CancelDial(key);
  }
  if (dial.kind == DialKind::kReturn) return CancelDial(key);
  const bool has_exited = dial.kind == DialKind::kReopen && !dial.may_be_admitted();
  const Status error =
      has_exited ? Status(StatusCode::kPeerFailed, outcome.error().message()) : outcome.error();
  if (error.code() == StatusCode::kTimeout && !dial.deadline.HasPassed()) {
    EndAttempt(dial);
    dial.retries.last_error = error.message();
    dial.timer = Now() + dial.retries.backoff;
    dial.retries.backoff = std::min(2 * dial.retries.backoff, kMaxDialPause);
    return;
  }
  results.dialed.push_back({key, Fail(error)});
  CancelDial(key);
}

bool Connector::Watch(const ConnectionKey& key, int fd) {
  if (!EpollControl(epoll_.get(), EPOLL_CTL_ADD, fd, EPOLLOUT, ToEventData(key))) return false;
  close_on_fork_.Add(fd);
  return true;
}

void Connector::Unwatch(int fd) {
  epoll_ctl(epoll_.get(), EPOLL_CTL_DEL, fd, nullptr);
  close_on_fork_.Remove(fd);
}

void Connector::EndAttempt(PendingDial& dial) {
  dial.race.reset();
  if (dial.fd < 0) return;
  if (dial.channel) {
    dial.channel->ResetOnClose();
  } else if (dial.may_be_admitted()) {
    ResetOnClose(dial.fd);
  }
  Unwatch(std::exchange(dial.fd, -1));
  dial.handshake.reset();
  dial.channel.reset();
}

void Connector::PollAcceptor(Results& results) {
  for (AcceptedConnection& accepted : acceptor_->Poll()) {
    const ChannelId& id = accepted.peer.channel_id;
    const ConnectionKey key{
        .peer = accepted.peer.rank,
        .plane = id.kind == ChannelId::Kind::kControl ? Plane::kControl : Plane::kData,
        .stripe = id.stripe};
    const bool is_peer = key.peer >= 0 && key.peer != options_.rank &&
                         (id.listener < 0 || id.listener == options_.rank) &&
                         static_cast<std::size_t>(key.peer) < addresses_.size();
    const bool is_plane = id.kind == ChannelId::Kind::kData ||
                          (key.plane == Plane::kControl && options_.control != options_.data);
    if (accepted.peer.generation != generation_) {
      Reply(accepted.channel, Admission::kOtherGeneration);
    } else if (!is_peer || !is_plane || accepted.channel.security_mode() != ModeOf(key.plane)) {
      Reply(accepted.channel, Admission::kInvalidChannel);
    } else {
      results.accepted.push_back({key, std::move(accepted.channel), id.resumes});
    }
  }
}

// One byte fits into a new socket's buffer. If the write fails anyway, the dialer retries.
bool Connector::Reply(Channel& channel, Admission admission) {
  const std::array<std::byte, 1> reply{static_cast<std::byte>(admission)};
  return channel.Write(reply).value_or(0) == reply.size() && channel.Flush().value_or(false);
}

void Connector::CloseInForkedChild() const noexcept {
  acceptor_->CloseInForkedChild();
  close_on_fork_.CloseAll();
  close(epoll_.get());
}

}  // namespace hora
