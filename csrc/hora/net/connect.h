// Opens an authenticated channel, with retries.
#pragma once

#include <functional>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/handshake.h"

namespace hora {

// Connects with `dial`, whose errors are not retried, and runs the handshake. Blocks. If the peer
// closes the connection during the handshake, retries for `retry_for`: the peer may be at capacity
// or restarting, but one with another key closes every time. If the handshake times out, retries
// until the deadline, because the peer may be busy with many ranks. Requires options.peer_name.
Result<Channel> ConnectAuthenticated(const std::function<Result<UniqueFd>()>& dial,
                                     const Handshake::Options& options, TimePoint deadline,
                                     Duration retry_for = std::chrono::seconds(2));

}  // namespace hora
