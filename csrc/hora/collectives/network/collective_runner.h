// Runs collectives over a transport, several at a time and without blocking.
#pragma once

#include <cstdint>
#include <memory>
#include <mutex>
#include <vector>

#include "hora/base/status.h"
#include "hora/collectives/collective_backend.h"
#include "hora/net/transport/transport.h"
#include "hora/tensor/host_layout.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// The members of a group, as the algorithms see them.
struct NetworkGroup {
  int rank = 0;
  HostLayout layout;         // of at least two ranks
  RankMap peers;             // maps group ranks to the transport's peers
  std::vector<int> racks{};  // the number of each host's rack; empty if all share one
};

// One collective. `call` is as for CollectiveBackend, with these differences:
// - A barrier exchanges messages.
// - An alltoall ignores bytes_per_rank; each rank knows only the sizes of its own streams.
// - Compression, Adasum and in_place are not supported.
struct NetworkCall {
  // The calls that have a root but no OpKind of their own.
  enum class Rooted : std::uint8_t {
    kNone,
    kReduce,   // an allreduce whose output only the root writes; others may omit it
    kGather,   // an alltoall in which only the root receives
    kScatter,  // an alltoall in which only the root sends
  };

  std::uint64_t operation = 0;  // equal on all ranks; a lower number has precedence
  std::uint64_t signature = 0;  // ranks with different signatures exchange no data
  CollectiveCall call;
  Rooted rooted = Rooted::kNone;
  int root = -1;  // a group rank, if `rooted` is set
};

struct FinishedCall {
  std::uint64_t operation = 0;
  // The status of a failed Completion, with `peer` as its group rank. kMismatch only for an
  // alltoall: `peer` sent `peer_bytes`, which its output does not hold. The call has then run to
  // its end, so the other ranks are unaffected.
  Status status;
  int peer = -1;
  std::uint64_t peer_bytes = 0;
};

// Borrows the endpoint, and consumes all of its completions. Never waits for a peer, and has no
// clock. Threads that share a runner need a lock; see Progress. All ranks must start their calls in
// the same order. A call writes to an output only final results, which all contributing ranks have
// sent with the same signature.
//
// The order in which an element is summed depends only on the layout and the racks, not on the size
// of the call, the element's position or the algorithm. Results are therefore independent of
// fusion and of threads.
class CollectiveRunner {
 public:
  CollectiveRunner(Endpoint& endpoint, const NetworkGroup& group);
  ~CollectiveRunner();  // cancels the running calls

  // The memory of the call is in use until the call has finished or is canceled. No message may
  // leave before the next Progress.
  void Start(NetworkCall call);
  // Does a bounded amount of work, flushes the endpoint and appends the calls that have finished.
  // Releases `lock`, which then also guards `finished`, while it adds or transfers data. Other
  // threads may meanwhile call any method but the destructor.
  void Progress(std::vector<FinishedCall>& finished, std::unique_lock<std::mutex>* lock = nullptr);
  // Returns whether Progress has work to do. Thread-safe.
  bool NeedsAttention() const;
  // Ends a call without a FinishedCall. The operation may be started again with another signature.
  // Waits for the threads that are adding a chunk of the call.
  void Cancel(std::uint64_t operation);

  // Returns the group ranks with which a call has incomplete transfers, for error messages.
  RankSet AwaitedRanks(std::uint64_t operation) const;
  // Counts the completions so far. A call is stalled if this number does not change.
  std::uint64_t completed_transfers() const;

 private:
  class State;
  const std::unique_ptr<State> state_;
};

}  // namespace hora
