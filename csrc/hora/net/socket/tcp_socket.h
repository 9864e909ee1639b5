// TCP listeners and connections. All sockets are non-blocking, close-on-exec and TCP_NODELAY.
// A connection retransmits for up to a day, so that the timeouts of its user decide. If it has no
// route or a closed window, the kernel gives up after about 15 minutes. An idle connection sends a
// keepalive every minute, so that firewalls remember it.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/net/socket/address.h"

namespace hora {

class TcpListener {
 public:
  // Listens on all of `required`, and on those of `optional` that are available, in this order. All
  // listeners have the port of the first; port 0 selects a free port, which is one of
  // HORA_PORT_RANGE if that is set. Returns kInvalidArgument for a wildcard address, and kResource
  // for any other failure. If the port is in use, the error names its owner.
  static Result<std::vector<TcpListener>> OpenAll(const std::vector<SocketAddress>& required,
                                                  const std::vector<SocketAddress>& optional);

  const SocketAddress& address() const { return address_; }  // with the bound port
  int fd() const { return fd_.get(); }
  // Returns the next connection, or an invalid descriptor if none is pending. Returns kResource if
  // this process is out of descriptors.
  Result<UniqueFd> Accept();

 private:
  TcpListener(UniqueFd fd, SocketAddress address) : fd_(std::move(fd)), address_(address) {}

  struct Failure {
    const char* step;
    SocketAddress address;
    int error;

    Status ToStatus() const;
  };
  static tl::expected<TcpListener, Failure> Bind(const SocketAddress& address);
  static tl::expected<std::vector<TcpListener>, Failure> BindAll(
      const std::vector<SocketAddress>& required, const std::vector<SocketAddress>& optional,
      std::uint16_t port);

  UniqueFd fd_;
  SocketAddress address_;
};

// Connects to `to`, blocking until the deadline at most. Retries while the host is unreachable. If
// `retry_refused`, also retries a refused connection, because the peer may not be listening yet.
// Errors start with the address and give the reason of the last attempt.
Result<UniqueFd> Dial(const SocketAddress& to, TimePoint deadline, bool retry_refused = true);
// Connects to the first of several addresses that answers (see DialRace), and moves that address to
// the front of `to`. Errors list each address with its cause.
Result<UniqueFd> DialAny(std::vector<SocketAddress>& to, TimePoint deadline,
                         bool retry_refused = true);

// Applies HORA_CONGESTION_CONTROL. Call after connecting, which selects the algorithm of the route.
void SetCongestionControl(int fd);
// Returns the shortest round trip that the kernel has measured on a connection; zero if unknown.
Duration MinRoundTrip(int fd);
// Makes poll report the socket as readable only once it has `bytes` bytes, or has ended.
void SetLowWatermark(int fd, std::size_t bytes);
// Returns a low watermark that the receive buffer can reach. Old kernels never report a socket
// whose buffer is full below its watermark.
std::size_t MaxLowWatermark(int fd);
// Limits the unsent bytes in the kernel, and lets the receive window grow at once.
void PrepareForBursts(int fd);
// Shortens the pauses between retransmissions, so that the connection resumes within `timeout`
// after a shorter outage. The connection may then fail in an outage that is longer than `timeout`.
void RetransmitWithin(int fd, Duration timeout);
// Returns the time since the last acknowledgment if the kernel is retransmitting, otherwise zero.
// The host of a stopped process still acknowledges, so only the network or the host can cause this.
Duration UnacknowledgedTime(int fd);
int UnacknowledgedBytes(int fd);  // includes the bytes that the kernel has not sent yet
int PathMtu(int fd);              // as far as the kernel knows it

struct SendTotals {
  std::uint64_t acknowledged_bytes = 0;
  Duration busy{};  // the time with unacknowledged bytes
};
SendTotals SendTotalsOf(int fd);  // zero if unknown

// Starts an attempt that does not block, from the address `from` if that is set. On failure,
// returns an invalid descriptor and sets errno.
UniqueFd BeginConnect(const SocketAddress& to, const SocketAddress& from);
// Returns the errno value of an attempt whose socket has become writable, or 0.
int ConnectError(int fd);
// Describes the errno value of a failed attempt. The code is kTimeout if a retry may succeed.
Status DialError(const SocketAddress& to, int error);

// Returns the address to which a socket is bound; unset unless it is IPv4 or IPv6.
SocketAddress LocalAddressOf(int fd);

// Returns the peer's address for messages, or "?" if the socket is not connected.
std::string PeerName(int fd);

}  // namespace hora
