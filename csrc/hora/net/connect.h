// Opens an authenticated channel, with retries.
#pragma once

#include <functional>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/handshake.h"

namespace hora {

// Connects with `dial` and runs the handshake. Blocks. Requires options.peer_name. Errors of `dial`
// are not retried. If the peer closes the connection during the handshake, retries only for
// `retry_for`: the peer may be at capacity or restarting, but may also have a different key. If the
// handshake times out, retries until the deadline, because the peer may be busy with many ranks.
Result<Channel> ConnectAuthenticated(const std::function<Result<UniqueFd>()>& dial,
                                     const Handshake::Options& options, TimePoint deadline,
                                     Duration retry_for = std::chrono::seconds(2));

}  // namespace hora
