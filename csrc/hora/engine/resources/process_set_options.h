// The options from which a ProcessSet is constructed.
#pragma once

#include <functional>
#include <memory>

#include "hora/base/config.h"
#include "hora/base/status.h"
#include "hora/base/thread_pool.h"
#include "hora/engine/resources/autotune.h"
#include "hora/engine/resources/device_context.h"
#include "hora/engine/resources/network_assessment.h"
#include "hora/engine/resources/process_set_network.h"
#include "hora/engine/resources/send_receipts.h"
#include "hora/observe/observer.h"
#include "hora/shm/board.h"
#include "hora/tensor/host_layout.h"
#include "hora/tensor/output_pool.h"
#include "hora/tensor/rank_map.h"
#include "hora/wire/tunables.h"

namespace hora {

// Resources that all process sets of a rank share.
struct RankResources {
  std::shared_ptr<OutputPool> result_memory;  // if null, each output gets new memory
  std::shared_ptr<DeviceContext> device;
  std::shared_ptr<ThreadPool> threads;     // null if the rank has one thread
  int ranks_sharing_cores = 1;             // see Board::RanksSharingCores; counts all sets
  int min_own_cores = 1;                   // the minimum of Board::OwnCores over the host's ranks
  std::shared_ptr<SendReceipts> receipts;  // null unless the set is a torch.distributed group
  // Returns the failure of the engine's global set, which another set may outlive. May be empty.
  std::function<Status()> job_status;
  std::function<NetworkAssessment()> assess_network;  // may be empty on a single host

  // See SendReceipts::StartOfTimeout.
  TimePoint StartOfTimeout(TimePoint began) const {
    return receipts == nullptr ? began : receipts->StartOfTimeout(began);
  }
  // A rank that shuts down after the job has lost another rank is not the root cause.
  Status JobFailureOr(const Status& shutdown) const {
    if (shutdown.code() != StatusCode::kShutDown || !job_status) return shutdown;
    const Status failure = job_status();
    return failure.ok() ? shutdown : failure;
  }
};

struct ProcessSetOptions {
  int id = 0;    // 0 is the global set
  int rank = 0;  // group rank
  RankMap global_ranks;
  RankMap job_ranks;  // maps group ranks to ranks of the job
  HostLayout layout;
  std::shared_ptr<Board> board;                // shared by this set's ranks on this host
  std::shared_ptr<ProcessSetNetwork> network;  // null on a single host
  Tunables tunables;
  Config config;
  RankResources resources;
  Observer* observer = nullptr;  // outlives the set
  Autotune* autotune = nullptr;  // only on rank 0 of the global set; outlives the set
  // If set, the set has no thread and no connection until Start, which calls this function once.
  std::function<void()> on_lazy_start;
  // Called at most once, from any thread and with the progress lock held, after the set has failed
  // and completed the handles of all collectives.
  std::function<void(const Status&)> on_failure;
};

}  // namespace hora
