// Passes the payloads of a large job's rendezvous from rank to rank, along a RelayTree.
#pragma once

#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/net/acceptor.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/socket/address.h"
#include "hora/net/store.h"

namespace hora {

// Connects to a parent that listens at one of `addresses`, and returns the payloads of all `size`
// ranks. Blocks until the parent has them, has exited, or the deadline has passed.
Result<std::vector<std::string>> FetchPayloads(std::vector<SocketAddress> addresses,
                                               const Handshake::Options& handshake, int size,
                                               TimePoint deadline);

// Sends the payloads of `result` to each of `children` that connects to `acceptor`, and drops all
// other connections. Blocks until all children have them, or the deadline has passed.
Status ServePayloads(Acceptor& acceptor, const RendezvousResult& result,
                     const std::vector<int>& children, TimePoint deadline);

}  // namespace hora
