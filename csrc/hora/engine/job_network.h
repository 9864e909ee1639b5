// The network state of one rank of a multi-host job.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "hora/base/config.h"
#include "hora/base/result.h"
#include "hora/collectives/plugin/plugin_backend.h"
#include "hora/engine/resources/process_set_network.h"
#include "hora/membership/job_group.h"
#include "hora/tensor/host_layout.h"
#include "hora/tensor/rank_map.h"
#include "hora/wire/tunables.h"

namespace hora {

// Owns the plugin handle, and shares the transport and the store. All groups that a rank derives
// from one rendezvous share this object. Thread-safe.
class JobNetwork {
 public:
  // Opens the configured plugin, connects neighboring hosts, and measures the racks on request.
  // Collective over the job: returns once all ranks are ready, and one rank's error is reported on
  // all ranks. Blocks for at most start_timeout.
  static Result<std::shared_ptr<JobNetwork>> Open(int rank, const Config& config, JobGroup group);
  ~JobNetwork() { Close(); }

  // Closes the transport, which tells the peers that this rank has not failed. Idempotent.
  void Close();

  const JobGroup& group() const { return group_; }
  const std::shared_ptr<ProcessSetNetwork>& global_set() const { return global_set_; }

  // Returns a set's view of the network. Sends nothing, unless a plugin has to form its groups.
  Result<std::shared_ptr<ProcessSetNetwork>> Connect(ProcessSetNetworkOptions options) const;

  // Called in a forked child. Async-signal-safe.
  void CloseInForkedChild() noexcept { group_.transport->CloseInForkedChild(); }

 private:
  JobNetwork(int rank, const Config& config, JobGroup group)
      : rank_(rank), config_(config), group_(std::move(group)) {}

  Status OpenLibrary();
  Status ConnectHosts();
  Status ConnectGlobalSet();
  std::string EarlierMeasurement() const;
  Status UseMeasuredRacks(std::string list);
  Status ShareOutboxes();
  std::vector<int> TreeNeighbors() const;
  std::vector<int> PeersToGreet() const;
  Status GreetNeighbors(bool& peer_failed);
  void PublishFailure(const Status& status);
  Result<std::vector<std::string>> SyncStatus(const Status& local, const std::string& value = "");
  Status CompareLibraries();

  const int rank_;
  const Config config_;
  JobGroup group_;
  std::optional<Plugin> plugin_;
  std::shared_ptr<ProcessSetNetwork> global_set_;
  bool has_started_ = false;  // set before the object is shared
};

}  // namespace hora
