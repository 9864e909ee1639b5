// Dials and accepts the connections of a TcpTransport.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/stop_detection.h"
#include "hora/base/unique_fd.h"
#include "hora/net/acceptor.h"
#include "hora/net/socket/close_on_fork.h"
#include "hora/net/socket/dial_race.h"
#include "hora/net/transport/context_table.h"
#include "hora/net/transport/tcp_transport.h"

namespace hora {

// Two ranks have at most one connection per plane and stripe. Stripe 0 is the primary connection.
struct ConnectionKey {
  int peer = -1;
  Plane plane = Plane::kData;
  std::uint16_t stripe = 0;

  friend auto operator<=>(const ConnectionKey&, const ConnectionKey&) = default;
};

inline constexpr std::size_t kMaxStripes = 16;  // to one peer, unless there are more interfaces

// Returns the most connections of a link: the primary one, the stripes and the sentinel.
constexpr std::size_t MaxConnections(Plane plane, std::size_t interfaces) {
  return plane == Plane::kControl ? 2 : 2 + std::max(kMaxStripes, interfaces);
}

// All kinds but the first replace a channel.
enum class DialKind : std::uint8_t {
  kFirst,
  kRepair,  // tries all addresses of the peer
  kReopen,  // follows a close by the peer or by a proxy; fails at once if nothing answers
  kReturn,  // tries the preferred route once; has no result if that fails
};

// The first byte that the listener sends on a new channel.
enum class Admission : std::uint8_t {
  kAccepted = 'W',
  kDuplicate = 'D',  // the listener's own dial takes precedence
  kOtherGeneration = 'G',
  kAtCapacity = 'F',
  kInvalidChannel = 'P',
  kClosed = 'C',
  kFailed = 'X',  // the listener has declared the dialer failed
};

// Owns the listeners and the connections that are not established yet. Runs all dials and
// handshakes in parallel. No call blocks. Not thread-safe, except for StopRetryingRefusals and
// CloseInForkedChild.
class Connector {
 public:
  struct Dialed {
    ConnectionKey key;
    Result<Channel> channel;  // an error starts with the peer's address
    bool continues = false;   // after this timeout, until the next result or CancelDial
    bool is_detour = false;   // the channel does not take the preferred route
  };
  struct Accepted {
    ConnectionKey key;
    Channel channel;  // the caller must pass it to Reply
    bool resumes = false;
  };
  struct Results {
    std::vector<Dialed> dialed;
    std::vector<Accepted> accepted;
  };

  static Result<std::unique_ptr<Connector>> Listen(const TcpTransportOptions& options);
  std::vector<SocketAddress> addresses() const { return acceptor_->addresses(); }
  Acceptor& acceptor() { return *acceptor_; }

  // Call once, before the methods below. Until then, dialers wait in the kernel's backlog.
  void Begin(std::uint64_t generation, std::vector<std::vector<SocketAddress>> addresses_by_rank,
             std::vector<std::vector<SocketAddress>> alternatives_by_rank);

  void StartDial(const ConnectionKey& key, DialKind kind);
  void CancelDial(const ConnectionKey& key);
  // Lets a closing transport not wait for peers that have exited.
  void StopRetryingRefusals() { retries_refusals_.store(false); }

  // Call Poll when fd() (an epoll descriptor) is readable and when deadline() has passed.
  int fd() const { return epoll_.get(); }
  TimePoint deadline() const;
  Results Poll();

  static bool Reply(Channel& channel, Admission admission);  // false if the dialer is gone

  void CloseInForkedChild() const noexcept;

 private:
  struct Retries {
    Duration backoff{};
    // A short limit would add to the load of a slow peer. Doubles with each expiry.
    Duration handshake_timeout = std::chrono::seconds(10);
    std::string last_error{};
    TimePoint refused_since = TimePoint::max();
  };
  // At most one of `race`, `handshake` and `channel` is set; none between two attempts.
  struct PendingDial {
    std::vector<DialRace::Route> routes;
    std::size_t first_alternative = 0;  // follows the route through the stripe's own interface
    DialKind kind = DialKind::kFirst;
    RunningDeadline deadline;
    TimePoint start = Now();
    TimePoint timer{};  // the start of the next attempt, or the deadline of this one
    Retries retries;
    std::unique_ptr<DialRace> race{};
    std::size_t route = 0;  // the winner of the race
    int fd = -1;            // its socket
    std::optional<Handshake> handshake{};
    std::optional<Channel> channel{};  // waits for the admission

    // Once this is true, the listener may have begun to use the connection.
    bool may_be_admitted() const { return channel || (handshake && handshake->has_valid_hello()); }
  };

  Connector(TcpTransportOptions options, UniqueFd epoll, std::unique_ptr<Acceptor> acceptor);

  DialRace::Route PreferredRoute(const ConnectionKey& key) const;
  void ReportRoute(const ConnectionKey& key, const std::string& used);
  // These return true once the channel is admitted. An error with the code kTimeout is retried.
  Result<bool> Continue(const ConnectionKey& key, PendingDial& dial);
  Result<bool> Race(const ConnectionKey& key, PendingDial& dial);  // starts or continues the race
  Status HandleFailedRace(const ConnectionKey& key, PendingDial& dial);
  Result<bool> ReadAdmission(const ConnectionKey& key, PendingDial& dial);
  Status CheckListener(const ConnectionKey& key, const PendingDial& dial) const;
  Status TimeoutError(const PendingDial& dial) const;
  void Settle(const ConnectionKey& key, Result<bool> outcome, Results& results);
  bool Watch(const ConnectionKey& key, int fd);
  void Unwatch(int fd);
  void EndAttempt(PendingDial& dial);
  void PollAcceptor(Results& results);
  SecurityMode ModeOf(Plane plane) const;

  const TcpTransportOptions options_;
  const UniqueFd epoll_;
  const std::unique_ptr<Acceptor> acceptor_;
  std::uint64_t generation_ = 0;
  TimePoint next_warning_{};  // about a peer that cannot be reached
  std::vector<std::vector<SocketAddress>> addresses_;
  std::vector<std::vector<SocketAddress>> alternatives_;
  std::set<std::string> unreachable_;  // the preferred addresses that have caused a warning
  std::atomic<bool> retries_refusals_{true};
  CloseOnForkSet close_on_fork_{1024};  // outlives dials_
  std::map<ConnectionKey, PendingDial> dials_;
};

// Converts between a key and the user data of an epoll event.
constexpr std::uint64_t ToEventData(const ConnectionKey& key) {
  return static_cast<std::uint64_t>(key.peer) << 32 | static_cast<std::uint64_t>(key.plane) << 16 |
         key.stripe;
}
constexpr ConnectionKey FromEventData(std::uint64_t data) {
  return {.peer = static_cast<int>(data >> 32),
          .plane = static_cast<Plane>(data >> 16 & 1),
          .stripe = static_cast<std::uint16_t>(data)};
}

}  // namespace hora
