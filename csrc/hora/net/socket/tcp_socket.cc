#include "hora/net/socket/tcp_socket.h"

#include <netinet/tcp.h>
#include <poll.h>
#include <sys/ioctl.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <ctime>
#include <utility>

#include "hora/base/cancellation.h"
#include "hora/base/format.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/port_owner.h"

namespace hora {
namespace {

constexpr int kBacklog = 1024;  // the kernel caps it at its own limit
constexpr Duration kMinDialBackoff = std::chrono::milliseconds(10);  // between connection attempts
constexpr Duration kMaxDialBackoff = std::chrono::milliseconds(200);

void SetOption(int fd, int level, int option) {
  const int on = 1;
  setsockopt(fd, level, option, &on, sizeof(on));
}

// By default, Linux closes a connection after 15 minutes of retransmissions.
void ConfigureConnection(int fd) {
  constexpr int kUserTimeoutMs = 24 * 3600 * 1000;
  setsockopt(fd, IPPROTO_TCP, TCP_USER_TIMEOUT, &kUserTimeoutMs, sizeof(kUserTimeoutMs));
  SetOption(fd, IPPROTO_TCP, TCP_NODELAY);
}

UniqueFd OpenSocket(int family) {
  return UniqueFd(socket(family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, IPPROTO_TCP));
}

template <class Query>
Result<SocketAddress> QueryAddress(Query query, int fd) {
  sockaddr_storage address{};
  socklen_t bytes = sizeof(address);
  if (query(fd, reinterpret_cast<sockaddr*>(&address), &bytes) != 0) {
    return Fail(Error(StatusCode::kPeerFailed, "not connected: {}", std::strerror(errno)));
  }
  return SocketAddress::From(reinterpret_cast<const sockaddr*>(&address), bytes);
}

// Detects a TCP self-connection, which occurs when nothing listens on the target port and the
// kernel picks that port as the source port.
bool IsConnectedToItself(int fd) {
  const Result<SocketAddress> own = QueryAddress(getsockname, fd);
  const Result<SocketAddress> other = QueryAddress(getpeername, fd);
  return own && other && *own == *other;
}

// On failure, returns an invalid descriptor and sets errno.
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

// Returns the errno value of an attempt whose socket has become writable, or 0.
int ConnectError(int fd) {
  int error = 0;
  socklen_t bytes = sizeof(error);
  if (getsockopt(fd, SOL_SOCKET, SO_ERROR, &error, &bytes) != 0) return errno;
  return error == 0 && IsConnectedToItself(fd) ? ECONNREFUSED : error;
}

// Tries to connect once. On failure, sets errno (ETIMEDOUT if the deadline has passed).
UniqueFd TryToConnect(const SocketAddress& to, TimePoint deadline) {
  UniqueFd fd = BeginConnect(to, SocketAddress());
  if (!fd.valid()) return {};
  const int error = AwaitSocket(fd.get(), POLLOUT, deadline) ? ConnectError(fd.get()) : ETIMEDOUT;
  errno = error;
  return error == 0 ? std::move(fd) : UniqueFd();
}

// Returns true for errors that go away when an interface, a route or the peer host comes back.
bool IsRetryable(int error) {
  switch (error) {
    case ENETDOWN:
    case ENETUNREACH:
    case EHOSTDOWN:
    case EHOSTUNREACH:
    case EADDRNOTAVAIL:
    case ECONNRESET:
    case ETIMEDOUT:
      return true;
    default:
      return false;
  }
}

// No event signals that the peer has started to listen, so Dial sleeps between attempts.
void SleepUninterrupted(Duration duration) {
  timespec left{.tv_sec = duration.count() / 1'000'000'000,
                .tv_nsec = duration.count() % 1'000'000'000};
  while (clock_nanosleep(CLOCK_MONOTONIC, 0, &left, &left) == EINTR) {
  }
}

}  // namespace

Result<TcpListener> TcpListener::Open(const SocketAddress& address) {
  if (!address.IsSet() || address.IsWildcard()) {
    return Fail(
        Error(StatusCode::kInvalidArgument,
              "cannot listen on {}: hora requires the address of one interface, not a wildcard",
              address.ToString()));
  }
  const auto failed = [&address](std::string_view what) {
    const int error = errno;
    const std::string holder =
        error == EADDRINUSE ? "; " + DescribePortOwner(address) : std::string();
    return Fail(Error(StatusCode::kResource, "cannot {} {}: {}{}", what, address.ToString(),
                      std::strerror(error), holder));
  };
  UniqueFd fd = OpenSocket(address.family());
  if (!fd.valid()) return failed("open a socket for");
  // Allows binding a fixed port while connections of its previous owner are in TIME_WAIT.
  SetOption(fd.get(), SOL_SOCKET, SO_REUSEADDR);
  SetOption(fd.get(), IPPROTO_TCP, TCP_NODELAY);
  if (bind(fd.get(), address.data(), address.bytes()) != 0) return failed("bind");
  if (listen(fd.get(), kBacklog) != 0) return failed("listen on");
  Result<SocketAddress> bound = QueryAddress(getsockname, fd.get());
  if (!bound) return Fail(std::move(bound.error()));
  return TcpListener(std::move(fd), *bound);
}

Result<UniqueFd> TcpListener::Accept() {
  for (;;) {
    UniqueFd accepted(accept4(fd_.get(), nullptr, nullptr, SOCK_NONBLOCK | SOCK_CLOEXEC));
    if (accepted.valid()) {
      ConfigureConnection(accepted.get());
      return accepted;
    }
    switch (errno) {
      case EAGAIN:
        return UniqueFd();
      case EMFILE:
      case ENFILE:
      case ENOBUFS:
      case ENOMEM:
      case EBADF:
      case EINVAL:
      case ENOTSOCK:
        return Fail(Error(StatusCode::kResource, "cannot accept a connection on {}: {}",
                          address_.ToString(), std::strerror(errno)));
      default:  // the connection failed before it was accepted; try the next one
        continue;
    }
  }
}

Result<UniqueFd> Dial(const SocketAddress& to, TimePoint deadline, bool retry_refused) {
  if (!to.IsSet() || to.port() == 0) {
    return Fail(
        Error(StatusCode::kInvalidArgument, "{}: invalid address to connect to", to.ToString()));
  }
  Duration backoff = kMinDialBackoff;
  for (;;) {
    UniqueFd fd = TryToConnect(to, deadline);
    if (fd.valid()) return fd;
    const int error = errno;
    const Duration left = deadline - Now();
    const bool retryable = IsRetryable(error) || (error == ECONNREFUSED && retry_refused);
    if (!retryable || left <= Duration::zero()) {
      return Fail(DialError(to, error));
    }
    if (Status status = CheckCancelled(); !status.ok()) {
      return Fail(WithPeerName(to.ToString(), status));
    }
    SleepUninterrupted(std::min(backoff, left));
    backoff = std::min(2 * backoff, kMaxDialBackoff);
  }
}

Result<UniqueFd> BeginDial(const SocketAddress& to, const SocketAddress& from) {
  UniqueFd fd = BeginConnect(to, from);
  if (!fd.valid()) return Fail(DialError(to, errno));
  return fd;
}

Duration MinRoundTrip(int fd) {
  // The kernel's tcp_info has more fields than that of the C library.
  constexpr std::size_t kMinRttIndex = 37;
  std::array<std::uint32_t, kMinRttIndex + 1> info{};
  socklen_t bytes = sizeof(info);
  const bool is_known = getsockopt(fd, IPPROTO_TCP, TCP_INFO, info.data(), &bytes) == 0 &&
                        info[kMinRttIndex] != UINT32_MAX;
  return std::chrono::microseconds(is_known ? info[kMinRttIndex] : 0);
}

// Linux closes a connection after 15 unanswered probes, whatever its TCP_USER_TIMEOUT, and sends
// them at the interval of retransmissions. They must therefore take longer than `timeout`.
void RetransmitWithin(int fd, Duration timeout) {
  using std::chrono::milliseconds;
  constexpr int kTcpRtoMaxMs = 44;  // kernels before 6.15 ignore this option
  const auto interval = std::chrono::ceil<milliseconds>(timeout / 8);
  const auto interval_ms =
      static_cast<int>(std::clamp(interval, milliseconds(1000), milliseconds(120'000)).count());
  setsockopt(fd, IPPROTO_TCP, kTcpRtoMaxMs, &interval_ms, sizeof(interval_ms));
}

Duration UnacknowledgedTime(int fd) {
  tcp_info info{};
  socklen_t bytes = sizeof(info);
  // The kernel counts probes instead of retransmissions if it has no route or the window is closed.
  const bool is_waiting = getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &bytes) == 0 &&
                          (info.tcpi_retransmits > 0 || info.tcpi_probes > 0);
  return std::chrono::milliseconds(is_waiting ? info.tcpi_last_ack_recv : 0);
}

int UnacknowledgedBytes(int fd) {
  int bytes = 0;
  return ioctl(fd, TIOCOUTQ, &bytes) == 0 ? bytes : 0;
}

Status EndDial(int fd, const SocketAddress& to) {
  const int error = ConnectError(fd);
  return error == 0 ? Status::Ok() : DialError(to, error);
}

Status DialError(const SocketAddress& to, int error) {
  switch (error) {
    case ECONNREFUSED:
      return Error(StatusCode::kPeerFailed,
                   "{}: connection refused; no process listens there, or a firewall rejects it",
                   to.ToString());
    case ETIMEDOUT:
      return Error(
          StatusCode::kTimeout,
          "{}: connection timed out; the host is down or unreachable, or a firewall drops packets",
          to.ToString());
    case EMFILE:
    case ENFILE:
    case ENOBUFS:
    case ENOMEM:
      return Error(StatusCode::kResource, "{}: cannot open a socket: {} (see `ulimit -n`)",
                   to.ToString(), std::strerror(error));
    default:
      return Error(IsRetryable(error) ? StatusCode::kTimeout : StatusCode::kPeerFailed,
                   "{}: cannot connect: {}", to.ToString(), std::strerror(error));
  }
}

SocketAddress LocalAddressOf(int fd) {
  return QueryAddress(getsockname, fd).value_or(SocketAddress());
}

std::string PeerName(int fd) {
  const Result<SocketAddress> peer = QueryAddress(getpeername, fd);
  return peer ? peer->ToString() : "?";
}

}  // namespace hora
