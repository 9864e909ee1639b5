// The client of a StoreServer.
#pragma once

#include <memory>

#include "hora/net/secure/channel.h"
#include "hora/net/secure/job_key.h"
#include "hora/net/socket/address.h"
#include "hora/net/store.h"

namespace hora {

// Blocks until connected, waiting until the deadline at most for the server to start. Errors name
// each address of the offer (see offer.h) and its cause. The store serializes concurrent calls.
Result<std::unique_ptr<Store>> ConnectToStore(std::string_view offer, int rank,
                                              const JobCredentials& credentials,
                                              SecurityMode security_mode, TimePoint deadline,
                                              SocketAddress* reached = nullptr);

// Sets kErrorKey on behalf of a rank that cannot join; `rank` is -1 if the caller is not a rank.
// Waits for the server until the deadline at most, and then for its reply.
Status PublishErrorToStore(std::string_view offer, int rank, const JobCredentials& credentials,
                           SecurityMode security_mode, const Status& error, TimePoint deadline);

}  // namespace hora
