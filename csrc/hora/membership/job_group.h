// Forms the group of all ranks of a multi-host job.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/membership/local/host_group.h"
#include "hora/membership/racks.h"
#include "hora/net/secure/channel.h"
#include "hora/net/secure/job_key.h"
#include "hora/net/store.h"
#include "hora/net/transport/tcp_transport.h"
#include "hora/tensor/host_layout.h"

namespace hora {

// Returns the name of this host, or "?" if it is unknown.
std::string HostName();

struct JobGroupOptions {
  int rank = 0;
  int size = 1;
  int local_rank = 0;
  int local_size = 1;
  std::string store;                    // see MakeOffer
  JobCredentials credentials;           // the job id includes the attempt; see JobAttempt
  std::vector<std::string> interfaces;  // see ChooseAddress
  struct Security {
    SecurityMode control = SecurityMode::kTls;
    // nullopt selects kTls, or kChecksum if the job uses only the loopback interface.
    std::optional<SecurityMode> data;
  } security;
  bool omits_zeros = true;  // see TcpTransportOptions
  std::string backend;      // the HORA_BACKEND value; must match on all ranks
  Tunables tunables;        // all ranks use rank 0's values
  struct Timeouts {
    Duration start = std::chrono::seconds(30);  // for the rendezvous and for each connection
    Duration heartbeat = Duration::max();       // see TcpTransportOptions
  } timeouts;
  // The store and each rank send at most about this many bytes of rank infos; see RelayTree.
  std::uint64_t send_limit = 16u << 20;
};

// Returns the key under which a rank that cannot connect to a peer leaves its error in the store.
std::string ConnectionFailureKey(std::uint64_t generation);

struct JobGroup {
  // Returns a single-host group, which has no store and no transport.
  static JobGroup OnOneHost(HostGroup group);

  const std::string& HostOf(int rank) const {
    return host_names[static_cast<std::size_t>(layout.host_of(rank))];
  }

  HostGroup host;  // the ranks of this host; its peers have global ranks
  HostLayout layout;
  std::vector<std::string> host_names;  // indexed by host
  Racks racks;
  std::shared_ptr<Store> store;
  std::shared_ptr<TcpTransport> transport;
  std::vector<SocketAddress> own_addresses;  // one for each interface that the transport uses
  std::uint64_t generation = 0;
  bool is_recovery = false;  // set by the caller: an elastic job is forming again
};

// Performs the rendezvous at the store, forms this host's group and opens the transport. Blocks
// until all ranks have arrived or the timeout expires. May be retried after a failure. Errors name
// the ranks involved. They are kTimeout; kMismatch if versions, backends or security modes differ,
// or the ranks of a host are not consecutive; kInvalidArgument if the backend lacks the requested
// security mode; and the errors of FormHostGroup. `commit` applies to the board of this host.
Result<JobGroup> FormJobGroup(const JobGroupOptions& options, Commit commit = Commit::kUpFront);

}  // namespace hora
