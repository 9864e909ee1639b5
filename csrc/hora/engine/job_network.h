// The network state of one rank of a multi-host job.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "hora/base/config.h"
#include "hora/base/result.h"
#include "hora/collectives/plugin/plugin_backend.h"
#include "hora/engine/process_set_network.h"
#include "hora/membership/health/heartbeats.h"
#include "hora/membership/job_group.h"
#include "hora/tensor/host_layout.h"
#include "hora/tensor/rank_map.h"
#include "hora/wire/tunables.h"

namespace hora {

// Owns the plugin handle and, on local rank 0, the heartbeats. Shares the peer network and the
// store. Thread-safe unless noted.
class JobNetwork {
 public:
  // Opens the configured plugin, and connects the heartbeats and the global set. Collective over
  // the job: returns once all ranks have connected, and one rank's error is reported on all ranks.
  // Blocks for at most start_timeout.
  static Result<std::unique_ptr<JobNetwork>> Open(int rank, const Config& config, JobGroup group);

  const std::shared_ptr<ProcessSetNetwork>& global_set() const { return global_set_; }

  // Returns the layout of a set with these global ranks, omitting hosts without a member.
  HostLayout LayoutOf(const std::vector<int>& ranks) const;
  // Returns the subset of `ranks` that is on this host.
  std::vector<int> OnThisHost(const std::vector<int>& ranks) const;

  // Connects this rank to the set's members on other hosts. Collective over the set.
  Result<std::shared_ptr<ProcessSetNetwork>> Connect(int set, int rank, const RankMap& names,
                                                     const HostLayout& layout) const;

  void BroadcastAbort();  // sends the board's abort reason to the other hosts
  void SendShutdown();    // announces a clean shutdown

  // Called in a forked child. Async-signal-safe.
  void CloseInForkedChild() noexcept { group_.network->CloseInForkedChild(); }

 private:
  JobNetwork(int rank, const Config& config, JobGroup group)
      : rank_(rank), config_(config), group_(std::move(group)) {}

  Status OpenLibrary();
  Status ConnectAll();
  Status StartHeartbeats();
  Status ConnectGlobalSet();
  std::string FailureKey() const;  // the store key for a rank's connection error
  Status SyncStatus(const Status& local, const std::string& library = "");

  const int rank_;
  const Config config_;
  JobGroup group_;
  std::optional<Plugin> plugin_;
  std::unique_ptr<Heartbeats> heartbeats_;
  std::shared_ptr<ProcessSetNetwork> global_set_;
};

}  // namespace hora
