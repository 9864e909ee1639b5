#include "hora/net/dial_member.h"

#include <poll.h>

#include <algorithm>

#include "hora/base/called_away.h"
#include "hora/net/network_thread.h"

namespace hora {
namespace {

constexpr Duration kBetweenAttempts = std::chrono::milliseconds(50);

}  // namespace

Result<Channel> DialMember(const std::function<Result<UniqueFd>()>& dial,
                           const Handshake::Options& options, TimePoint deadline,
                           Duration patience) {
  TimePoint last_attempt = deadline;
  for (;;) {
    Result<UniqueFd> socket = dial();
    if (!socket) return Fail(std::move(socket.error()));
    const TimePoint began = Now();
    last_attempt = std::min(last_attempt, began + patience);
    Result<Channel> channel =
        Handshake::Run(std::move(*socket), options, std::min(deadline, began + kHandshakePatience));
    if (channel || channel.error().code() == StatusCode::kInvalidArgument) return channel;
    if (Status status = CalledAway(); !status.ok()) return Fail(std::move(status));
    if (channel.error().code() == StatusCode::kTimeout) last_attempt = deadline;
    if (Now() + kBetweenAttempts >= last_attempt) return channel;
    poll(nullptr, 0, PollTimeoutMs(Now() + kBetweenAttempts));
  }
}

}  // namespace hora
