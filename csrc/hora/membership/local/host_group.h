// Rendezvous of the ranks of one host. Rank 0 passes the board to the other ranks over Unix
// sockets, which then stay open for liveness detection.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/net/secure/job_key.h"
#include "hora/shm/board.h"
#include "hora/wire/tunables.h"

namespace hora {

struct HostGroupOptions {
  int rank = 0;
  int size = 1;
  std::string rendezvous;  // abstract Unix-socket name, without the leading NUL; size > 1 only
  JobKey key;              // proves membership of this job; never logged
  int listen_fd = -1;      // rank 0 only: the socket bound to `rendezvous`; not owned
  Tunables tunables;       // all ranks use rank 0's values
  Duration timeout = std::chrono::seconds(30);
  Commit commit = Commit::kUpFront;  // when the board's pages are allocated
};

// A connection to another local rank. End of file without a shutdown message means the rank died.
struct PeerSocket {
  int rank = -1;
  int pid = 0;
  int fd = -1;  // owned by the holder of the HostGroup
};

struct HostGroup {
  std::shared_ptr<Board> board;
  Tunables tunables;
  std::vector<PeerSocket> peers;  // rank 0: every other rank; others: rank 0
};

// Blocks until all ranks have attached the board or the timeout expires. Errors name missing ranks
// ("have 0, 1, 3; missing 2"), duplicate ranks, and version or job mismatches. May be retried after
// a failure; closed connections from an earlier attempt are dropped. Nothing from a peer is parsed
// until its fixed-size hello has shown the correct key. All ranks must run as the same user. The
// board's generation increases with every group that rank 0 forms.
Result<HostGroup> FormHostGroup(const HostGroupOptions& options);

}  // namespace hora
