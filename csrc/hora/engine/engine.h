// The engine of one rank: its process sets, liveness monitoring, metrics and timeline.
#pragma once

#include <cstddef>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/config.h"
#include "hora/base/result.h"
#include "hora/base/thread_annotations.h"
#include "hora/engine/autotune.h"
#include "hora/engine/job_network.h"
#include "hora/engine/lanes/device_context.h"
#include "hora/engine/process_set.h"
#include "hora/engine/symmetric_allocation.h"
#include "hora/engine/topology.h"
#include "hora/membership/health/liveness.h"
#include "hora/membership/job_group.h"
#include "hora/membership/local/host_group.h"
#include "hora/observe/metrics.h"
#include "hora/observe/observer_list.h"
#include "hora/observe/timeline.h"

namespace hora {

// Owns all state of one rank, so a process with N engines acts as N ranks. Thread-safe unless
// noted.
class Engine {
 public:
  // Shuts the engine down and deletes it, or leaks it if a thread stays stuck in it for a minute.
  struct Deleter {
    void operator()(Engine* engine) const;
  };
  using Owner = std::unique_ptr<Engine, Deleter>;

  // Takes ownership of `group`, from FormJobGroup or FormHostGroup, even on failure. Blocks until
  // this rank is connected to its peers on other hosts. `open` opens the GPU runtime; if empty, the
  // CUDA plugin is used.
  static Result<Owner> Start(const Topology& topology, const Config& config, JobGroup group,
                             DeviceContext::Open open = {});
  static Result<Owner> Start(const Topology& topology, const Config& config, HostGroup group,
                             DeviceContext::Open open = {});
  Engine(const Engine&) = delete;
  Engine& operator=(const Engine&) = delete;

  const Topology& topology() const { return topology_; }
  const Metrics& metrics() const { return metrics_; }
  Timeline& timeline() { return timeline_; }
  DeviceContext& device() { return *device_; }
  int threads() const { return threads_ == nullptr ? 1 : threads_->size(); }  // see ThreadCount
  int ranks_sharing_cores() const { return board_->RanksSharingCores(board_rank_); }

  ProcessSet& global() const { return *global_; }
  // Fails with kInvalidArgument if the set does not exist or this rank is not a member.
  Result<std::shared_ptr<ProcessSet>> Find(int id) const;
  std::vector<std::shared_ptr<ProcessSet>> Sets() const;  // this rank's sets, ordered by id
  std::map<int, std::vector<int>> RanksOfSets() const;    // all sets, keyed by id

  // Adds a process set and returns its id; ids are never reused. Collective over the job: all ranks
  // must call it in the same order with the same ascending `ranks`, which the caller verifies.
  // Blocks until every member is ready. A failure, such as out of memory, is the same on every
  // rank, changes nothing, and may be retried.
  Result<int> AddProcessSet(const std::vector<int>& ranks);
  // Collective over the job. Each member first finishes its pending operations in the set.
  Status RemoveProcessSet(int id);

  // See SymmetricAllocator::Allocate. Returns null if the job spans several hosts. Collective over
  // the set; fails with kInvalidArgument on other ranks.
  Result<std::shared_ptr<SymmetricMemory>> AllocateSymmetric(int id, std::size_t bytes,
                                                             std::string_view description);

  // Overrides config.stall_abort, which limits how long this rank waits for other ranks.
  void SetTimeout(Duration limit) { config_.stall_abort.Set(limit); }

  // Aborts the job on all ranks with `cause`.
  void Abort(const Status& cause);
  // Returns the rank whose failure or early shutdown made operations fail here, or -1.
  int failed_rank() const;

  // Leaves every set, within a few seconds per set even if a peer or the GPU hangs. Idempotent, but
  // must not be called concurrently. Fails with kStalled if a thread is stuck in an operation;
  // destroying the engine would then wait for that thread.
  Status Shutdown();

  // Called in a forked child; see Liveness.
  void CloseInForkedChild() noexcept;

 private:
  // The record of a process set, kept on members and non-members.
  struct Entry {
    std::vector<int> ranks;
    std::vector<int> local_ranks;     // the members on this host
    std::shared_ptr<ProcessSet> set;  // null, like `symmetric`, on a non-member
    std::shared_ptr<SymmetricAllocator> symmetric;
  };

  // The hosts that a set spans and its network, which is null in a single-host job.
  struct SetTopology {
    HostLayout layout;
    std::shared_ptr<ProcessSetNetwork> network;
  };

  Engine(const Topology& topology, const Config& config, HostGroup group,
         std::shared_ptr<JobNetwork> network, SetTopology set_topology, DeviceContext::Open open);

  std::shared_ptr<ProcessSet> MakeSet(int id, RankMap names, int rank, std::shared_ptr<Board> board,
                                      SetTopology set_topology);
  std::shared_ptr<SymmetricAllocator> MakeAllocator(std::shared_ptr<ProcessSet> set) const;
  Status CheckRanks(const std::vector<int>& ranks) const;
  Result<std::shared_ptr<ProcessSet>> AttachSet(int id, const Entry& entry);
  Status SyncStatus(const std::string& name, const Status& local);
  Result<Entry> EntryOf(int id) const;  // fails like Find
  void FailAll(const Status& cause);

  const Topology topology_;
  const Config config_;
  const std::shared_ptr<Board> board_;         // the global set's board
  const int board_rank_;                       // this rank's index on that board
  const std::shared_ptr<JobNetwork> network_;  // null on a single host
  Liveness liveness_;
  const Tunables tunables_;
  const std::shared_ptr<OutputPool> result_memory_;
  const std::shared_ptr<DeviceContext> device_;
  const std::shared_ptr<ThreadPool> threads_;  // null if this rank has one thread
  Metrics metrics_;
  Timeline timeline_;
  ObserverList observers_;              // metrics_ and timeline_
  std::unique_ptr<Autotune> autotune_;  // only on rank 0, if enabled

  // Serializes adding and removing sets. The next id is equal on all ranks.
  std::mutex change_mutex_;
  int next_id_ HORA_GUARDED_BY(change_mutex_) = 1;

  mutable std::mutex sets_mutex_;
  std::map<int, Entry> sets_ HORA_GUARDED_BY(sets_mutex_);
  bool is_shut_down_ = false;
  std::shared_ptr<ProcessSet> global_;  // declared last: its threads use all fields above
};

}  // namespace hora
