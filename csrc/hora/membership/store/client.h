// A store that is somewhere else.
#pragma once

#include <memory>

#include "hora/net/secure/channel.h"
#include "hora/net/secure/job_key.h"
#include "hora/net/socket/address.h"
#include "hora/net/store.h"

namespace hora {

// Blocks until connected; the error names the address and why. Waiting for the server to appear
// counts towards the deadline. Calls of several threads take turns.
Result<std::unique_ptr<Store>> ConnectToStore(const SocketAddress& address, int rank,
                                              const JobCredentials& credentials,
                                              SecurityMode security_mode, TimePoint deadline);

// Sets kErrorKey for a rank that will not meet the others, or -1 for somebody else who knows.
// Waits no longer than the deadline for the store to be there, and a moment for its answer.
Status PublishErrorToStore(const SocketAddress& address, int rank, const JobCredentials& credentials,
                 SecurityMode security_mode, const Status& error, TimePoint deadline);

}  // namespace hora
