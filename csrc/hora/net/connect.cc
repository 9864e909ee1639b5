#include "hora/net/connect.h"

#include <poll.h>

#include <algorithm>

#include "hora/base/cancellation.h"
#include "hora/base/random.h"
#include "hora/net/network_thread.h"

namespace hora {
namespace {

constexpr Duration kBetweenAttempts = std::chrono::milliseconds(50);
constexpr Duration kLongestPause = std::chrono::seconds(4);

// Many that came again at the same moment would all be too slow again.
Duration RandomPause(TimePoint deadline) {
  const Duration most = std::min(kLongestPause, (deadline - Now()) / 2);
  return most / 1000 * static_cast<int>(SecureRandom() % 1000);
}

}  // namespace

Result<Channel> ConnectAuthenticated(const std::function<Result<UniqueFd>()>& dial,
                           const Handshake::Options& options, TimePoint deadline,
                           Duration timeout) {
  TimePoint last_attempt = deadline;
  for (;;) {
    Result<UniqueFd> socket = dial();
    if (!socket) return Fail(std::move(socket.error()));
    const TimePoint began = Now();
    last_attempt = std::min(last_attempt, began + timeout);
    Result<Channel> channel =
        Handshake::Run(std::move(*socket), options, std::min(deadline, began + kHandshakeTimeout));
    if (channel || channel.error().code() == StatusCode::kInvalidArgument) return channel;
    const bool is_busy = channel.error().code() == StatusCode::kTimeout;
    if (is_busy) last_attempt = deadline;
    if (Now() + kBetweenAttempts >= last_attempt) return channel;
    const TimePoint again = Now() + (is_busy ? RandomPause(deadline) : kBetweenAttempts);
    while (CheckCancelled().ok() && Now() < again) poll(nullptr, 0, PollTimeoutMs(NextCancellationCheck(again)));
    if (Status status = CheckCancelled(); !status.ok()) return Fail(std::move(status));
  }
}

}  // namespace hora
