// The engine of one rank: its process sets, metrics and timeline.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/config.h"
#include "hora/base/mutex.h"
#include "hora/base/result.h"
#include "hora/engine/job_resources.h"
#include "hora/engine/process_set.h"
#include "hora/engine/resources/autotune.h"
#include "hora/engine/resources/device_context.h"
#include "hora/engine/symmetric_allocation.h"
#include "hora/engine/topology.h"
#include "hora/membership/job_group.h"
#include "hora/membership/local/host_group.h"
#include "hora/observe/metrics.h"
#include "hora/observe/observer_list.h"
#include "hora/observe/timeline.h"

namespace hora {

// Owns the state of one rank in one group, and shares the JobResources with the engines derived
// from it. A process with N engines from Start acts as N ranks. Thread-safe unless noted.
class Engine {
 public:
  // Shuts the engine down and deletes it, or leaks it if a thread stays stuck in it for a minute.
  struct Deleter {
    void operator()(Engine* engine) const;
  };
  using Owner = std::unique_ptr<Engine, Deleter>;

  // This rank's part of a set that has not been created yet. Holds the set's board.
  struct SetPlan {
    std::uint64_t key = 0;       // identifies the set within the job; 0 for the job's global set
    std::vector<int> job_ranks;  // indexed by group rank
    HostLayout layout;
    int rank = -1;  // group rank; -1 on a non-member
    SetWatcher::Members members;
  };

  static constexpr std::uint64_t kDerivedKeyBit = std::uint64_t{1} << 63;

  // Takes ownership of `group`, even on failure. Blocks until this rank is connected to its peers
  // on other hosts. `open` opens the GPU runtime; if empty, the CUDA plugin is used.
  static Result<Owner> Start(const Topology& topology, const Config& config, JobGroup group,
                             DeviceContext::Open open = {});
  // Returns an engine for a subgroup of this engine's job, without communication. The new engine
  // has its own timeout, failure state and lifetime, and no thread until a member uses it. Each
  // member calls Derive on any running engine of the job, with the same `job_ranks` and `key`. The
  // lower 63 bits of a key are never reused. The ranks of each host must be adjacent in
  // `job_ranks`. The job's network settings and tunables override those of `config`.
  Result<Owner> Derive(std::uint64_t key, const std::vector<int>& job_ranks, Config config,
                       DeviceContext::Open open = {}) const;
  Engine(const Engine&) = delete;
  Engine& operator=(const Engine&) = delete;

  const Topology& topology() const { return topology_; }
  JobResources& job() const { return *job_; }
  const HostLayout& job_layout() const { return job_->layout; }
  // Returns the network of the engine's rendezvous, or null if it is derived or has none.
  const JobNetwork* own_network() const { return is_derived() ? nullptr : job_->network.get(); }
  const Metrics& metrics() const { return metrics_; }
  Timeline& timeline() { return timeline_; }
  DeviceContext& device() { return *device_; }
  // See ThreadCount and NetworkThreadCount.
  int threads() const { return job_->threads == nullptr ? 1 : job_->threads->size(); }
  int network_threads() const { return job_->network_threads; }
  int ranks_sharing_cores() const { return job_->ranks_sharing_cores; }

  ProcessSet& global() const { return *global_; }
  // Fails with kInvalidArgument if the set does not exist or this rank is not a member.
  Result<std::shared_ptr<ProcessSet>> Find(int id) const;
  std::vector<std::shared_ptr<ProcessSet>> Sets() const;  // this rank's sets, ordered by id
  std::map<int, std::vector<int>> RanksOfSets() const;    // all sets, keyed by id

  // A change of the process sets needs one collective, which the caller runs. Every rank first
  // calls PlanProcessSets with the ascending ranks of each new set, or with no sets for a removal.
  // The collective then verifies that all ranks request the same change and have a plan. If so,
  // every rank calls AddProcessSet for each plan, or RemoveProcessSet. Not for derived engines.
  //
  // A failure of PlanProcessSets, such as out of memory, changes nothing.
  Result<std::vector<SetPlan>> PlanProcessSets(const std::vector<std::vector<int>>& sets);
  // Returns the set's id; ids are never reused. A failure aborts the job.
  Result<int> AddProcessSet(const SetPlan& plan);
  // A member first finishes its pending operations in the set.
  Status RemoveProcessSet(int id);

  // See SymmetricAllocator::Allocate. Returns null if the job spans several hosts or the engine is
  // derived. Collective over the set; fails with kInvalidArgument on other ranks.
  Result<std::shared_ptr<SymmetricMemory>> AllocateSymmetric(int id, std::size_t bytes,
                                                             std::string_view description);

  // Returns the directory in which the job's ranks on this host find shared regions.
  Result<std::shared_ptr<RegionDirectory>> host_regions() const { return job_->board->regions(); }

  // Overrides config.stall_abort, which limits how long this rank waits for other ranks.
  void SetTimeout(Duration limit) { config_.stall_abort.Set(limit); }

  // Aborts this engine's sets on all ranks with `cause`. Other engines of the job keep running.
  // If `cause` reports the exit of this rank (see IsLossOfOtherRanks), the other ranks treat it
  // like a death: their sets without this rank, and their transfers with each other, keep working.
  void Abort(const Status& cause);
  // Makes the loss of a rank fail all sets and transfers of this engine on this rank. An elastic
  // job needs that, because its remaining ranks must all go to the next rendezvous.
  void DisableContainment() { contains_failures_.store(false); }
  // Returns the rank whose failure or early shutdown made operations fail here, or -1.
  int failed_rank() const;

  // Leaves every set, within a few seconds per set even if a peer hangs. A busy GPU gets the stall
  // timeout. Idempotent, but must not be called concurrently. Fails with kStalled if a thread is
  // stuck in an operation; destroying the engine would then wait for that thread.
  Status Shutdown();

  // Sets a function that the Deleter calls first. Not thread-safe.
  void OnDelete(void (*callback)(const Engine&)) { on_delete_ = callback; }

  // Called in a forked child; see Liveness.
  void CloseInForkedChild() noexcept { job_->CloseInForkedChild(); }

 private:
  // The record of a process set, kept on members and non-members.
  struct Entry {
    std::vector<int> ranks;
    std::shared_ptr<ProcessSet> set;  // null, like `symmetric`, on a non-member
    std::shared_ptr<SymmetricAllocator> symmetric;
  };

  Engine(const Topology& topology, const Config& config, std::shared_ptr<JobResources> job,
         const SetPlan& plan, std::shared_ptr<ProcessSetNetwork> network, DeviceContext::Open open);

  bool is_derived() const { return board_ != job_->board; }
  Result<SetPlan> Plan(std::uint64_t key, const std::vector<int>& job_ranks) const;
  // Returns null in a single-host job.
  Result<std::shared_ptr<ProcessSetNetwork>> Connect(int id, const SetPlan& plan,
                                                     const RankMap& global_ranks,
                                                     Duration timeout) const;
  std::shared_ptr<ProcessSet> MakeSet(int id, const SetPlan& plan, RankMap global_ranks,
                                      std::shared_ptr<ProcessSetNetwork> network);
  std::shared_ptr<SymmetricAllocator> MakeAllocator(std::shared_ptr<ProcessSet> set) const;
  Status CheckRanks(const std::vector<int>& ranks) const;
  Result<Entry> EntryOf(int id) const;  // fails like Find
  void FailSets(int origin, const Status& cause);

  const Topology topology_;
  const Config config_;
  const std::shared_ptr<JobResources> job_;
  const std::shared_ptr<Board> board_;  // the global set's board
  const std::shared_ptr<DeviceContext> device_;
  Metrics metrics_;
  Timeline timeline_;
  ObserverList observers_;              // metrics_ and timeline_
  std::unique_ptr<Autotune> autotune_;  // only on rank 0, if enabled

  // Both counters are equal on all ranks.
  std::atomic<std::uint64_t> changes_{1};  // 1 + the calls of PlanProcessSets
  std::atomic<int> next_id_{1};

  std::atomic<bool> contains_failures_{true};

  mutable Mutex sets_mutex_;
  std::map<int, Entry> sets_ HORA_GUARDED_BY(sets_mutex_);
  bool is_in_job_ = true;  // JobResources counts this engine
  bool is_shut_down_ = false;
  void (*on_delete_)(const Engine&) = nullptr;
  std::shared_ptr<ProcessSet> global_;  // declared last: its threads use all fields above
};

}  // namespace hora
