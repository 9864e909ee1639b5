#include "hora/net/socket/tcp_socket.h"

#include <netinet/tcp.h>
#include <poll.h>
#include <sys/ioctl.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cerrno>
#include <cstring>
#include <ctime>
#include <thread>
#include <utility>

#include "hora/base/cancellation.h"
#include "hora/base/environment.h"
#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/base/random.h"
#include "hora/net/socket/dial_race.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/port_owner.h"
#include "hora/net/socket/port_range.h"

namespace hora {
namespace {

constexpr int kBacklog = 1024;  // the kernel caps it at its own limit
constexpr int kBindAttempts = 32;
constexpr Duration kMinDialBackoff = std::chrono::milliseconds(10);  // between connection attempts
constexpr Duration kMaxDialBackoff = std::chrono::milliseconds(200);

void SetOption(int fd, int level, int option, int value = 1) {
  setsockopt(fd, level, option, &value, sizeof(value));
}

// By default, Linux closes a connection after 15 minutes of retransmissions.
void ConfigureConnection(int fd) {
  constexpr int kUserTimeoutMs = 24 * 3600 * 1000;
  SetOption(fd, IPPROTO_TCP, TCP_USER_TIMEOUT, kUserTimeoutMs);
  constexpr int kKeepaliveSeconds = 60;
  SetOption(fd, IPPROTO_TCP, TCP_KEEPIDLE, kKeepaliveSeconds);
  SetOption(fd, SOL_SOCKET, SO_KEEPALIVE);
  SetOption(fd, IPPROTO_TCP, TCP_NODELAY);
}

UniqueFd OpenSocket(int family) {
  return UniqueFd(socket(family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, IPPROTO_TCP));
}

template <class Info = tcp_info>
Info InfoOf(int fd) {
  Info info{};  // what the kernel does not report stays zero
  socklen_t bytes = sizeof(info);
  getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &bytes);
  return info;
}

// Returns an unset address on failure.
template <class Query>
SocketAddress QueryAddress(Query query, int fd) {
  sockaddr_storage storage{};
  auto* const address = reinterpret_cast<sockaddr*>(&storage);
  socklen_t bytes = sizeof(storage);
  if (query(fd, address, &bytes) != 0) return {};
  return SocketAddress::From(address, bytes).value_or(SocketAddress());
}

// Detects a TCP self-connection, which occurs when nothing listens on the target port and the
// kernel picks that port as the source port.
bool IsConnectedToItself(int fd) {
  const SocketAddress own = LocalAddressOf(fd);
  return own.IsSet() && own == QueryAddress(getpeername, fd);
}

// Runs `race`, whose sockets are `sockets`, until it ends, is cancelled or reaches the deadline.
UniqueFd AwaitWinner(DialRace& race, std::vector<pollfd>& sockets, TimePoint deadline) {
  UniqueFd winner = race.Advance();
  while (!winner.valid() && !race.has_failed()) {
    const TimePoint until = NextCancellationCheck(std::min(deadline, race.deadline()));
    poll(sockets.data(), sockets.size(), PollTimeoutMs(until));
    winner = race.Advance();
    if (Now() >= deadline || !CheckCancelled().ok()) break;
  }
  return winner;
}

bool IsOutOfResources(int error) {
  return error == EMFILE || error == ENFILE || error == ENOBUFS || error == ENOMEM;
}

// Returns true for errors that may go away when an interface, a route or the peer host comes back.
// Those are too many to list: a blackhole route gives EINVAL, a prohibit route EACCES, a local
// filter EPERM, and each ICMP code of a router has its own error.
bool IsRetryable(int error) {
  const bool lacks_protocol = error == EAFNOSUPPORT || error == EPROTONOSUPPORT;
  return error != ECONNREFUSED && !lacks_protocol && !IsOutOfResources(error);
}

}  // namespace

Status TcpListener::Failure::ToStatus() const {
  const std::string holder = error == EADDRINUSE ? "; " + DescribePortOwner(address) : "";
  return Error(StatusCode::kResource, "cannot {} {}: {}{}", step, address.ToString(),
               std::strerror(error), holder);
}

auto TcpListener::Bind(const SocketAddress& address) -> tl::expected<TcpListener, Failure> {
  const auto failed = [&](const char* step) {
    return tl::unexpected(Failure{step, address, errno});
  };
  UniqueFd fd = OpenSocket(address.family());
  if (!fd.valid()) return failed("open a socket for");
  // Allows binding a port while connections of its previous owner are in TIME_WAIT.
  SetOption(fd.get(), SOL_SOCKET, SO_REUSEADDR);
  SetOption(fd.get(), IPPROTO_TCP, TCP_NODELAY);
  if (bind(fd.get(), address.data(), address.bytes()) != 0) return failed("bind");
  if (listen(fd.get(), kBacklog) != 0) return failed("listen on");
  const SocketAddress bound = LocalAddressOf(fd.get());
  if (!bound.IsSet()) return failed("find the port of");
  return TcpListener(std::move(fd), bound);
}

auto TcpListener::BindAll(const std::vector<SocketAddress>& required,
                          const std::vector<SocketAddress>& optional, std::uint16_t port)
    -> tl::expected<std::vector<TcpListener>, Failure> {
  const bool is_port_given = required.front().port() != 0;
  std::vector<TcpListener> listeners;
  for (std::size_t i = 0; i < required.size() + optional.size(); ++i) {
    const bool is_required = i < required.size();
    auto listener =
        Bind((is_required ? required[i] : optional[i - required.size()]).WithPort(port));
    if (listener) {
      port = listener->address().port();
      listeners.push_back(std::move(*listener));
    } else if (is_required || (!is_port_given && listener.error().error == EADDRINUSE)) {
      return tl::unexpected(listener.error());
    }
  }
  return listeners;
}

Result<std::vector<TcpListener>> TcpListener::OpenAll(const std::vector<SocketAddress>& required,
                                                      const std::vector<SocketAddress>& optional) {
  if (required.empty()) {
    return Fail(Status(StatusCode::kInvalidArgument, "cannot listen: no address was given"));
  }
  for (const SocketAddress& address : required) {
    if (address.IsSet() && !address.IsWildcard()) continue;
    return Fail(
        Error(StatusCode::kInvalidArgument,
              "cannot listen on {}: hora requires the address of one interface, not a wildcard",
              address.ToString()));
  }
  const Result<std::optional<PortRange>> range = PortRange::FromEnvironment();
  if (!range) return Fail(range.error());
  if (const std::uint16_t port = required.front().port(); port != 0 || !*range) {
    for (int attempt = 1;; ++attempt) {
      auto listeners = BindAll(required, optional, port);
      if (listeners) return std::move(*listeners);
      // The port that the kernel selects for the first address may be in use on another one.
      if (port == 0 && listeners.error().error == EADDRINUSE && attempt < kBindAttempts) continue;
      return Fail(listeners.error().ToStatus());
    }
  }
  // A random start makes it unlikely that a late peer of a closed listener reaches its successor.
  const int size = (*range)->size();
  const auto start = static_cast<int>(SecureRandom() % static_cast<std::uint64_t>(size));
  for (int offset = 0; offset < size; ++offset) {
    const auto port = static_cast<std::uint16_t>((*range)->low + (start + offset) % size);
    const UniqueFd lock = LockPort(port);
    auto listeners =
        lock.valid() ? BindAll(required, optional, port)
                     : tl::unexpected(Failure{"reserve", required.front().WithPort(port), errno});
    if (listeners) return std::move(*listeners);
    if (listeners.error().error != EADDRINUSE) return Fail(listeners.error().ToStatus());
  }
  return Fail((*range)->ExhaustedError());
}

Result<UniqueFd> TcpListener::Accept() {
  for (;;) {
    UniqueFd accepted(accept4(fd_.get(), nullptr, nullptr, SOCK_NONBLOCK | SOCK_CLOEXEC));
    if (accepted.valid()) {
      ConfigureConnection(accepted.get());
      SetCongestionControl(accepted.get());
      return accepted;
    }
    if (errno == EAGAIN) return UniqueFd();
    if (IsOutOfResources(errno) || errno == EBADF || errno == EINVAL || errno == ENOTSOCK) {
      return Fail(Error(StatusCode::kResource, "cannot accept a connection on {}: {}",
                        address_.ToString(), std::strerror(errno)));
    }
    // The connection failed before it was accepted; try the next one.
  }
}

Result<UniqueFd> Dial(const SocketAddress& to, TimePoint deadline, bool retry_refused) {
  std::vector<SocketAddress> addresses{to};
  return DialAny(addresses, deadline, retry_refused);
}

Result<UniqueFd> DialAny(std::vector<SocketAddress>& to, TimePoint deadline, bool retry_refused) {
  std::vector<DialRace::Route> routes;
  for (const SocketAddress& address : to) {
    if (!address.IsSet() || address.port() == 0) {
      return Fail(Error(StatusCode::kInvalidArgument, "{}: invalid address to connect to",
                        address.ToString()));
    }
    routes.push_back({.to = address});
  }
  std::vector<pollfd> sockets;
  const auto observe = [&sockets](int fd, bool is_new) {
    std::erase_if(sockets, [fd](const pollfd& each) { return each.fd == fd; });
    if (is_new) sockets.push_back({fd, POLLOUT, 0});
    return true;
  };
  Status error;
  for (Duration backoff = kMinDialBackoff;; backoff = std::min(2 * backoff, kMaxDialBackoff)) {
    DialRace race(routes, observe);
    if (UniqueFd fd = AwaitWinner(race, sockets, deadline); fd.valid()) {
      const auto winner = to.begin() + static_cast<std::ptrdiff_t>(race.winner());
      std::rotate(to.begin(), winner, winner + 1);
      return fd;
    }
    // A race that the deadline has cut short knows less than the one before it.
    if (error.ok() || race.has_failed()) error = race.ToStatus();
    bool retryable = error.code() == StatusCode::kTimeout;
    for (std::size_t i = 0; retry_refused && i < routes.size(); ++i) {
      retryable = retryable || race.ErrorOf(i) == ECONNREFUSED || IsRetryable(race.ErrorOf(i));
    }
    const Duration left = deadline - Now();
    if (!retryable || left <= Duration::zero()) return Fail(std::move(error));
    if (Status status = CheckCancelled(); !status.ok()) {
      return Fail(WithPeerName(to.front().ToString(), status));
    }
    std::this_thread::sleep_for(std::min(backoff, left));  // no event signals a new listener
  }
}

UniqueFd BeginConnect(const SocketAddress& to, const SocketAddress& from) {
  UniqueFd fd = OpenSocket(to.family());
  if (!fd.valid()) return {};
  ConfigureConnection(fd.get());
  if (from.IsSet()) {
    SetOption(fd.get(), IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT);
    if (bind(fd.get(), from.WithPort(0).data(), from.bytes()) != 0) return {};
  }
  const bool has_begun =
      connect(fd.get(), to.data(), to.bytes()) == 0 || errno == EINPROGRESS || errno == EINTR;
  return has_begun ? std::move(fd) : UniqueFd();
}

int ConnectError(int fd) {
  int error = 0;
  socklen_t bytes = sizeof(error);
  if (getsockopt(fd, SOL_SOCKET, SO_ERROR, &error, &bytes) != 0) return errno;
  return error == 0 && IsConnectedToItself(fd) ? ECONNREFUSED : error;
}

void SetCongestionControl(int fd) {
  static const std::string& name =
      *new std::string(EnvironmentVariable("HORA_CONGESTION_CONTROL").value_or(""));
  static std::atomic_flag has_warned;
  if (name.empty() || name == "system" || name == "auto") return;
  const auto bytes = static_cast<socklen_t>(name.size());
  if (setsockopt(fd, IPPROTO_TCP, TCP_CONGESTION, name.data(), bytes) == 0 ||
      has_warned.test_and_set())
    return;
  Log(LogLevel::kWarning, -1,
      fmt::format("the kernel rejects HORA_CONGESTION_CONTROL={} ({}), so the connections keep its "
                  "default. See `sysctl net.ipv4.tcp_allowed_congestion_control`",
                  name, errno == ENOENT ? "no such algorithm" : std::strerror(errno)));
}

Duration MinRoundTrip(int fd) {
  // The kernel's tcp_info has more fields than that of the C library.
  constexpr std::size_t kMinRttIndex = 37;
  const std::uint32_t us = InfoOf<std::array<std::uint32_t, kMinRttIndex + 1>>(fd).back();
  return std::chrono::microseconds(us == UINT32_MAX ? 0 : us);
}

void SetLowWatermark(int fd, std::size_t bytes) {
  SetOption(fd, SOL_SOCKET, SO_RCVLOWAT, static_cast<int>(bytes));
}

std::size_t MaxLowWatermark(int fd) {
  int bytes = 0;  // includes the kernel's bookkeeping
  socklen_t size = sizeof(bytes);
  getsockopt(fd, SOL_SOCKET, SO_RCVBUF, &bytes, &size);
  return static_cast<std::size_t>(std::max(bytes / 4, 1));
}

void PrepareForBursts(int fd) {
  // Unsent bytes delay later frames, and cannot move to a faster connection.
  constexpr int kMaxUnsentBytes = 256 << 10;
  SetOption(fd, IPPROTO_TCP, TCP_NOTSENT_LOWAT, kMaxUnsentBytes);
  // Linux enlarges the receive buffer by the bytes read per round trip, which lags behind a burst.
  // It also enlarges it to hold the low watermark. SO_RCVBUF would end all tuning, and its usual
  // limit is 208 KiB.
  constexpr std::size_t kWindowBytes = 4u << 20;
  SetLowWatermark(fd, kWindowBytes);
  SetLowWatermark(fd, 1);
}

// Linux closes a connection after 15 unanswered probes, whatever its TCP_USER_TIMEOUT, and sends
// them at the interval of retransmissions. They must therefore take longer than `timeout`.
void RetransmitWithin(int fd, Duration timeout) {
  using std::chrono::milliseconds;
  constexpr int kTcpRtoMaxMs = 44;  // kernels before 6.15 ignore this option
  const auto interval = std::chrono::ceil<milliseconds>(timeout / 8);
  const auto interval_ms =
      static_cast<int>(std::clamp(interval, milliseconds(1000), milliseconds(120'000)).count());
  SetOption(fd, IPPROTO_TCP, kTcpRtoMaxMs, interval_ms);
}

Duration UnacknowledgedTime(int fd) {
  const tcp_info info = InfoOf(fd);
  // The kernel counts probes instead of retransmissions if it has no route or the window is closed.
  const bool is_waiting = info.tcpi_retransmits > 0 || info.tcpi_probes > 0;
  return std::chrono::milliseconds(is_waiting ? info.tcpi_last_ack_recv : 0);
}

int UnacknowledgedBytes(int fd) {
  int bytes = 0;
  return ioctl(fd, TIOCOUTQ, &bytes) == 0 ? bytes : 0;
}

int PathMtu(int fd) { return static_cast<int>(InfoOf(fd).tcpi_pmtu); }

SendTotals SendTotalsOf(int fd) {
  constexpr std::size_t kBytesAckedIndex = 15, kBusyTimeIndex = 21;  // in the kernel's tcp_info
  const auto info = InfoOf<std::array<std::uint64_t, kBusyTimeIndex + 1>>(fd);
  return {info[kBytesAckedIndex], std::chrono::microseconds(info[kBusyTimeIndex])};
}

Status DialError(const SocketAddress& to, int error) {
  if (error == ECONNREFUSED) {
    return Error(StatusCode::kPeerFailed,
                 "{}: connection refused; no process listens there, or a firewall rejects it",
                 to.ToString());
  }
  if (error == ETIMEDOUT) {
    return Error(
        StatusCode::kTimeout,
        "{}: connection timed out; the host is down or unreachable, or a firewall drops packets",
        to.ToString());
  }
  if (IsOutOfResources(error)) {
    return Error(StatusCode::kResource, "{}: cannot open a socket: {} (see `ulimit -n`)",
                 to.ToString(), std::strerror(error));
  }
  return Error(IsRetryable(error) ? StatusCode::kTimeout : StatusCode::kPeerFailed,
               "{}: cannot connect: {}", to.ToString(), std::strerror(error));
}

SocketAddress LocalAddressOf(int fd) { return QueryAddress(getsockname, fd); }

std::string PeerName(int fd) {
  const SocketAddress peer = QueryAddress(getpeername, fd);
  return peer.IsSet() ? peer.ToString() : "?";
}

}  // namespace hora
