// Reports an initialization failure to the ranks that wait at the rendezvous.
#pragma once

#include <string>

#include "hora/base/status.h"
#include "hora/net/secure/job_key.h"

namespace hora::bindings {

// A store ("ip:port") or, on a single host, a Unix socket.
struct RendezvousEndpoint {
  std::string store;
  std::string rendezvous;
  JobCredentials credentials;
};

// Makes the ranks that wait for their first rendezvous at `endpoint` fail with `error`. `rank` is
// the failed rank, or -1 if the reporter is not a rank. Best effort, with a timeout of one second.
// Does not use Python; callable from any thread.
void ReportInitFailure(const RendezvousEndpoint& endpoint, int rank, const Status& error);

}  // namespace hora::bindings
