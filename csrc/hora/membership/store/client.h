// The client of a StoreServer.
#pragma once

#include <memory>

#include "hora/net/secure/channel.h"
#include "hora/net/secure/job_key.h"
#include "hora/net/socket/address.h"
#include "hora/net/store.h"

namespace hora {

// Blocks until connected, waiting until the deadline at most for the server to start. Errors name
// the address and the reason. The returned store serializes calls from several threads.
Result<std::unique_ptr<Store>> ConnectToStore(const SocketAddress& address, int rank,
                                              const JobCredentials& credentials,
                                              SecurityMode security_mode, TimePoint deadline);

// Sets kErrorKey on behalf of a rank that cannot join; `rank` is -1 if the caller is not a rank.
// Waits for the server until the deadline at most, and then for its reply.
Status PublishErrorToStore(const SocketAddress& address, int rank,
                           const JobCredentials& credentials, SecurityMode security_mode,
                           const Status& error, TimePoint deadline);

}  // namespace hora
