#include "hora/net/acceptor.h"

#include <sys/epoll.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <utility>

#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/net/secure/hello.h"
#include "hora/net/socket/io.h"

namespace hora {
namespace {

constexpr std::size_t kExtraPending = 16;
constexpr std::size_t kInitialMaxPending = 256;  // while the job size is unknown
constexpr std::size_t kMaxPending = 1024;
constexpr std::uint64_t kListenerId = 0;
constexpr std::size_t kHelloSecurityModeAt = 12;  // see hello.h
constexpr Duration kPauseWithoutDescriptors = std::chrono::milliseconds(100);
// When too many handshakes are pending, silent or slow connections are evicted after these times.
// Members of the job send their hello immediately.
constexpr Duration kEvictSilentAfter = std::chrono::milliseconds(100);
constexpr Duration kEvictSlowAfter = std::chrono::seconds(1);
// On an overloaded host, the handshake of a job member can take many seconds.
constexpr Duration kMemberHandshakeTimeout = std::chrono::minutes(2);
constexpr Duration kPauseWhenFull = std::chrono::milliseconds(10);
constexpr Duration kLogInterval = std::chrono::seconds(10);

// This call consumes the error of a reset, which the next read would report as an orderly close.
bool HasEndedWithoutData(int fd) {
  char first = 0;
  const ssize_t peeked = recv(fd, &first, 1, MSG_PEEK);
  return peeked == 0 || (peeked < 0 && HasClosed(fd));
}

}  // namespace

Result<std::unique_ptr<Acceptor>> Acceptor::Open(Result<std::vector<TcpListener>> listeners,
                                                 Options options) {
  if (!listeners) return Fail(std::move(listeners.error()));
  std::unique_ptr<Acceptor> acceptor(new Acceptor(
      std::move(*listeners), UniqueFd(epoll_create1(EPOLL_CLOEXEC)), std::move(options)));
  if (acceptor->epoll_.valid() && acceptor->WatchListeners(EPOLL_CTL_ADD)) return acceptor;
  return Fail(Error(StatusCode::kResource, "cannot watch the listener at {}: {}",
                    acceptor->address().ToString(), std::strerror(errno)));
}

Acceptor::Acceptor(std::vector<TcpListener> listeners, UniqueFd epoll, Options options)
    : listeners_(std::move(listeners)),
      epoll_(std::move(epoll)),
      options_(std::move(options)),
      close_on_fork_(kMaxPending),
      max_pending_(kInitialMaxPending) {}

std::vector<SocketAddress> Acceptor::addresses() const {
  std::vector<SocketAddress> addresses;
  for (const TcpListener& listener : listeners_) addresses.push_back(listener.address());
  return addresses;
}

bool Acceptor::WatchListeners(int operation) {
  return std::ranges::all_of(listeners_, [&](const TcpListener& listener) {
    return EpollControl(epoll_.get(), operation, listener.fd(), EPOLLIN, kListenerId);
  });
}

void Acceptor::ExpectConnections(std::size_t count) {
  max_pending_ = std::min(kExtraPending + count, kMaxPending);
}

TimePoint Acceptor::PendingConnection::deadline() const {
  return since + (has_valid_hello() ? kMemberHandshakeTimeout : kHandshakeTimeout);
}

TimePoint Acceptor::deadline() const {
  TimePoint earliest = paused_until_ == TimePoint() ? TimePoint::max() : paused_until_;
  for (const auto& [id, connection] : pending_)
    earliest = std::min(earliest, connection.deadline());
  return earliest;
}

std::vector<AcceptedConnection> Acceptor::Poll() {
  std::vector<AcceptedConnection> completed;
  // Every connection that has sent something by now advances before its timeout is checked.
  const TimePoint now = Now();
  std::vector<epoll_event> events(pending_.size() + listeners_.size());
  const int count = epoll_wait(epoll_.get(), events.data(), static_cast<int>(events.size()), 0);
  bool listener_ready = false;
  for (const epoll_event& event : std::span(events).first(std::max(count, 0))) {
    if (event.data.u64 == kListenerId) listener_ready = true;
    if (event.data.u64 != kListenerId) Advance(event.data.u64, completed);
  }
  for (auto next = pending_.begin(); next != pending_.end();) {
    const auto entry = next++;
    if (entry->second.deadline() > now) continue;
    Reject(entry, entry->second.MakeError(StatusCode::kTimeout, "the handshake timed out"));
  }
  if (paused_until_ != TimePoint() && paused_until_ <= now) {
    paused_until_ = {};
    WatchListeners(EPOLL_CTL_ADD);
  }
  // Accept last, so that completed handshakes free their slots first.
  for (TcpListener& listener : listeners_) {
    if (listener_ready && paused_until_ == TimePoint()) AcceptAll(listener);
  }
  return completed;
}

void Acceptor::AcceptAll(TcpListener& listener) {
  // The loop is bounded so that a flood of connections cannot starve the pending handshakes.
  for (std::size_t i = 0; i < max_pending_; ++i) {
    if (pending_.size() >= max_pending_ && !EvictPending()) {
      return PauseListening(kPauseWhenFull);
    }
    Result<UniqueFd> socket = listener.Accept();
    if (!socket) return HandleAcceptError(socket.error());
    if (!socket->valid()) return;
    AddPending(std::move(*socket));
  }
}

bool Acceptor::EvictPending() {
  const TimePoint now = Now();
  const auto is_evictable = [&](const PendingMap::value_type& entry) {
    return now - entry.second.since >=
           (entry.second.has_sent ? kEvictSlowAfter : kEvictSilentAfter);
  };
  const auto found = std::ranges::find_if(pending_, is_evictable);
  if (found == pending_.end()) return false;
  Reject(found, found->second.MakeError(StatusCode::kTimeout,
                                        "evicted while idle to admit new connections"));
  return true;
}

void Acceptor::HandleAcceptError(const Status& cause) {
  if (Now() >= next_log_) {
    Log(LogLevel::kWarning, options_.rank, cause.message() + "; is `ulimit -n` too low?");
    next_log_ = Now() + kLogInterval;
  }
  if (!EvictPending()) PauseListening(kPauseWithoutDescriptors);
}

// The listener stays readable while its backlog is not empty, so polling it would busy-loop.
void Acceptor::PauseListening(Duration duration) {
  WatchListeners(EPOLL_CTL_DEL);
  paused_until_ = Now() + duration;
}

void Acceptor::AddPending(UniqueFd socket) {
  PendingConnection connection{.generation = generation_,
                               .since = Now(),
                               .address = PeerName(socket.get()),
                               .fd = socket.get()};
  connection.socket = std::move(socket);
  if (options_.data != options_.control) SetLowWatermark(connection.fd, kHelloBytes);
  const std::uint64_t id = next_id_++;
  if (!EpollControl(epoll_.get(), EPOLL_CTL_ADD, connection.fd, EPOLLIN, id)) return;
  close_on_fork_.Add(connection.fd);
  pending_.emplace(id, std::move(connection));
}

// If the control and data planes use different security modes, the hello selects one.
bool Acceptor::BeginHandshake(PendingConnection& connection) {
  SecurityMode security_mode = options_.control;
  if (options_.data != options_.control) {
    std::array<std::byte, kHelloBytes> hello;
    const ssize_t peeked = recv(connection.fd, hello.data(), hello.size(), MSG_PEEK);
    if (peeked < static_cast<ssize_t>(hello.size())) return false;
    SetLowWatermark(connection.fd, 1);
    if (hello[kHelloSecurityModeAt] == static_cast<std::byte>(options_.data)) {
      security_mode = options_.data;
    }
  }
  Handshake::Options options{
      .role = Handshake::Role::kListener,
      .security_mode = security_mode,
      .credentials = options_.credentials,
      .self = {.rank = options_.rank, .generation = connection.generation, .channel_id = {}},
      .peer_name = connection.address};
  connection.handshake = std::make_unique<Handshake>(std::move(connection.socket), options);
  return true;
}

void Acceptor::Advance(std::uint64_t id, std::vector<AcceptedConnection>& completed) {
  const auto found = pending_.find(id);
  if (found == pending_.end()) return;
  PendingConnection& connection = found->second;
  const auto reject_closed = [&](bool is_logged) {
    Reject(found,
           connection.MakeError(StatusCode::kPeerFailed, "connection closed before the hello"),
           is_logged);
  };
  if (!connection.has_sent && HasEndedWithoutData(connection.fd)) {
    // Not logged: launchers and schedulers probe ports by connecting and closing at once. After a
    // reset, a member connects again.
    return reject_closed(/*is_logged=*/false);
  }
  connection.has_sent = true;
  if (connection.handshake == nullptr && !BeginHandshake(connection)) {
    // With SO_RCVLOWAT set, only end of stream or an error wakes epoll before a complete hello.
    return reject_closed(/*is_logged=*/true);
  }
  const Handshake::Progress progress = connection.handshake->Advance();
  if (progress == Handshake::Progress::kFailed) {
    // Not logged: a member abandons its dial when it accepts a connection from this process.
    return Reject(found, connection.handshake->failure(),
                  /*is_logged=*/!connection.has_valid_hello() || !HasClosed(connection.fd));
  }
  if (progress != Handshake::Progress::kDone) {
    const bool wants_write = progress == Handshake::Progress::kWantsWrite;
    if (wants_write == std::exchange(connection.wants_write, wants_write)) return;
    EpollControl(epoll_.get(), EPOLL_CTL_MOD, connection.fd, wants_write ? EPOLLOUT : EPOLLIN, id);
    return;
  }
  EpollControl(epoll_.get(), EPOLL_CTL_DEL, connection.fd, 0, id);
  close_on_fork_.Remove(connection.fd);
  completed.push_back({.channel = connection.handshake->Take(),
                       .peer = connection.handshake->peer(),
                       .generation = connection.generation});
  pending_.erase(found);
}

void Acceptor::Reject(PendingMap::iterator connection, const Status& error, bool is_logged) {
  ++rejected_;
  last_reason_ = error.message();
  if (error.code() == StatusCode::kInvalidArgument) incompatible_peer_ = error;
  if (is_logged && Now() >= next_log_) {
    Log(LogLevel::kWarning, options_.rank,
        fmt::format("rejected a connection to {} from {} ({} so far)", address().ToString(),
                    last_reason_, rejected_));
    next_log_ = Now() + kLogInterval;
  }
  close_on_fork_.Remove(connection->second.fd);
  pending_.erase(connection);
}

std::string Acceptor::RejectionSummary() const {
  if (rejected_ == 0) return "";
  return fmt::format("; rejected {} connections, the last from {}", rejected_, last_reason_);
}

void Acceptor::CloseInForkedChild() const noexcept {
  for (const TcpListener& listener : listeners_) close(listener.fd());
  close(epoll_.get());
  close_on_fork_.CloseAll();
}

}  // namespace hora
