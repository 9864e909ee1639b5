// The resources that the engines of one job share within a rank.
#pragma once

#include <atomic>
#include <memory>

#include "hora/base/config.h"
#include "hora/base/thread_pool.h"
#include "hora/engine/job_network.h"
#include "hora/engine/resources/network_assessment.h"
#include "hora/engine/resources/send_receipts.h"
#include "hora/engine/set_watcher.h"
#include "hora/engine/thread_count.h"
#include "hora/membership/health/liveness.h"
#include "hora/membership/local/host_group.h"
#include "hora/tensor/host_layout.h"
#include "hora/tensor/output_pool.h"

namespace hora {

class ReportService;

// A job is the result of one rendezvous. The engine of that rendezvous and all engines derived from
// it own this object together, so any of them may fail or shut down first. Thread-safe.
class JobResources {
 public:
  // Takes ownership of the sockets of `group`. Throws if a thread cannot start.
  JobResources(int job_rank, HostLayout job_layout, const Config& job_config, HostGroup group,
               std::shared_ptr<JobNetwork> job_network);
  ~JobResources();

  // Counts another running engine; the count starts at 1. Fails once the count has reached 0.
  bool TryAddEngine();
  // The last call tells the other ranks that this rank's exit is not a failure.
  void RemoveEngine();

  // Keeps the service running until the last engine is removed. Call once, before any Derive.
  void AdoptReportService(std::unique_ptr<ReportService> service);

  // Returns AssessNetwork for this rank of a multi-host job.
  NetworkAssessment AssessOwnNetwork() const;

  // Called in a forked child; see Liveness. Idempotent.
  void CloseInForkedChild() noexcept;

  const int rank;  // in the job
  const HostLayout layout;
  const NetworkConfig network_config;
  const Tunables tunables;
  const std::shared_ptr<Board> board;         // the host's board, whose segment holds all others
  const std::shared_ptr<JobNetwork> network;  // null on a single host
  Liveness liveness;
  const std::shared_ptr<OutputPool> result_memory;
  const CpuBudget cpu_budget;
  const std::shared_ptr<ThreadPool> threads;  // null if this rank has one thread
  const int network_threads;                  // see NetworkThreadCount
  const int ranks_sharing_cores;              // see Board::RanksSharingCores
  const int min_own_cores;                    // see RankResources
  const std::shared_ptr<SendReceipts> receipts;
  SetWatcher watcher;

 private:
  std::atomic<int> engines_{1};
  std::atomic<bool> is_closed_{false};
  std::unique_ptr<ReportService> reports_;  // may be null
};

}  // namespace hora
