// Opens an authenticated channel, with retries.
#pragma once

#include <functional>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/handshake.h"

namespace hora {

inline constexpr Duration kRetryAfterCloseFor = std::chrono::seconds(2);

// Connects with `dial` and runs the handshake. Blocks. Errors of `dial`
// are not retried. If the peer closes the connection during the handshake, retries only for
// `retry_for`: the peer may be at capacity or restarting, but may also have a different key. If the
// handshake takes longer than `handshake_timeout`, or fails after a second or more, retries until
// the deadline, because one of the hosts may be overloaded.
Result<Channel> ConnectAuthenticated(const std::function<Result<UniqueFd>()>& dial,
                                     const Handshake::Options& options, TimePoint deadline,
                                     Duration retry_for = kRetryAfterCloseFor,
                                     Duration handshake_timeout = kHandshakeTimeout);

}  // namespace hora
