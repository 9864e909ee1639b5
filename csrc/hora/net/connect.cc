#include "hora/net/connect.h"

#include <poll.h>

#include <algorithm>

#include "hora/base/cancellation.h"
#include "hora/base/random.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {
namespace {

constexpr Duration kHandshakeRetryInterval = std::chrono::milliseconds(50);
constexpr Duration kMaxHandshakeBackoff = std::chrono::seconds(4);
// An Acceptor may close a connection whose handshake has taken this long.
constexpr Duration kSlowHandshake = std::chrono::seconds(1);

// Randomized, because ranks that all retry at once would overload the peer again.
Duration RandomBackoff(TimePoint deadline) {
  const Duration limit = std::min(kMaxHandshakeBackoff, (deadline - Now()) / 2);
  return limit / 1000 * static_cast<int>(SecureRandom() % 1000);
}

}  // namespace

Result<Channel> ConnectAuthenticated(const std::function<Result<UniqueFd>()>& dial,
                                     const Handshake::Options& options, TimePoint deadline,
                                     Duration retry_for, Duration handshake_timeout) {
  TimePoint last_attempt = deadline;
  for (;;) {
    Result<UniqueFd> socket = dial();
    if (!socket) return Fail(std::move(socket.error()));
    const TimePoint began = Now();
    const std::string peer =
        options.peer_name.empty() ? PeerName(socket->get()) : options.peer_name;
    last_attempt = std::min(last_attempt, began + retry_for);
    Result<Channel> channel =
        Handshake::Run(std::move(*socket), options, std::min(deadline, began + handshake_timeout));
    if (channel || channel.error().code() == StatusCode::kInvalidArgument) return channel;
    const bool is_busy = channel.error().code() == StatusCode::kTimeout;
    if (is_busy || Now() - began >= kSlowHandshake) last_attempt = deadline;
    if (Now() + kHandshakeRetryInterval >= last_attempt) return channel;
    const TimePoint retry_at =
        Now() + (is_busy ? RandomBackoff(deadline) : kHandshakeRetryInterval);
    while (CheckCancelled().ok() && Now() < retry_at)
      poll(nullptr, 0, PollTimeoutMs(NextCancellationCheck(retry_at)));
    if (Status status = CheckCancelled(); !status.ok()) return Fail(WithPeerName(peer, status));
  }
}

}  // namespace hora
