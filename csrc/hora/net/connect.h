// From an address to a channel, by more than one attempt.
#pragma once

#include <functional>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/handshake.h"

namespace hora {

// Connects by `dial`, whose errors are final, and proves the key. Who hangs up meanwhile may have
// been short of room, or is being started anew, and is dialled again for `timeout`; one with
// another key does the same each time. Who does not answer may be busy with many ranks, and is
// dialled until the deadline. Blocks.
Result<Channel> ConnectAuthenticated(const std::function<Result<UniqueFd>()>& dial,
                           const Handshake::Options& options, TimePoint deadline,
                           Duration timeout = std::chrono::seconds(2));

}  // namespace hora
