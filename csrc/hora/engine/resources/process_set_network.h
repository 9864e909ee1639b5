// One process set's use of the job's transport.
#pragma once

#include <array>
#include <atomic>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/config.h"
#include "hora/base/mutex.h"
#include "hora/base/result.h"
#include "hora/collectives/network/concurrent_runner.h"
#include "hora/collectives/network/endpoint_waiter.h"
#include "hora/collectives/p2p/network_stream.h"
#include "hora/collectives/plugin/plugin_backend.h"
#include "hora/control/link.h"
#include "hora/membership/health/abort_relay.h"
#include "hora/membership/job_group.h"
#include "hora/shm/board.h"
#include "hora/tensor/host_layout.h"
#include "hora/tensor/rank_map.h"

namespace hora {

struct ProcessSetNetworkOptions {
  std::uint64_t key = 0;  // equal on all members, and never reused in the job
  int id = 0;             // process set id
  int rank = 0;           // group rank
  RankMap peer_ranks;     // maps group ranks to ranks of the job
  RankMap global_ranks;   // for errors; equals peer_ranks except in a torch.distributed group
  HostLayout layout;
  std::shared_ptr<Board> board;                  // of the set's members on this host
  Duration timeout = std::chrono::seconds(300);  // for a plugin library
};

// Opens the set's contexts on the transport, and owns its plugin groups and its AbortRelay. Opens
// no connection itself before Start. Thread-safe, except for MakeBackend. Ranks are group ranks.
class ProcessSetNetwork {
 public:
  // `plugin` may be null. With a plugin, the call is collective over the set and blocks.
  static Result<std::shared_ptr<ProcessSetNetwork>> Make(const JobGroup& job,
                                                         const NetworkConfig& config,
                                                         const Plugin* plugin,
                                                         ProcessSetNetworkOptions options);

  void Start();  // begins to watch the neighboring hosts
  // Sets the function that starts a lazy set. The first message or abort calls it, on any thread.
  // Null removes the function, and waits for a running call.
  void OnFirstMessage(std::function<void()> start);

  // Returns the transport, or null if the set's messages all stay in shared memory.
  Transport* transport() const { return has_peers() ? transport_.get() : nullptr; }
  // Returns whether hora's own algorithms run the set's collectives over the transport.
  bool runs_collectives() const { return has_peers() && plugin_ == nullptr; }
  int size() const { return layout().size(); }
  bool flat() const { return flat_; }

  // The endpoints of these three methods ring the rank's doorbell when they have work.
  std::unique_ptr<Link> MakeLink(int neighbor);
  std::unique_ptr<NetworkStream> MakeStream(int peer);
  std::unique_ptr<ConcurrentRunner> MakeRunnerForDirectCalls();
  NetworkGroup group() const;  // the whole set

  // Returns a lane's backend over the whole set. `intra_host` is the backend for this host's ranks.
  // Fills in the fields of `options` that describe the transport and the group.
  std::unique_ptr<CollectiveBackend> MakeBackend(Lane lane,
                                                 std::unique_ptr<CollectiveBackend> intra_host,
                                                 EndpointWaiterOptions options);
  // Returns the backends of this rank's columns, which are part of the lane's backend.
  const std::vector<CollectiveBackend*>& across(Lane lane) const {
    return lanes_[static_cast<std::size_t>(lane)].across;
  }
  // Returns `intra_host` of MakeBackend if the lane's backend has stages, and otherwise null.
  CollectiveBackend* inside(Lane lane) const {
    return lanes_[static_cast<std::size_t>(lane)].inside;
  }

  const std::shared_ptr<Store>& store() const { return store_; }
  // Returns a name for store keys that no other set or generation of the job has.
  std::string name() const;

  // Passes the board's abort on to the other hosts, and to the plugin libraries.
  void Abort() noexcept;

 private:
  enum class Purpose : std::uint8_t { kAborts, kControl, kMessages, kDirect, kColumn };
  static constexpr int kWholeSet = -1;  // the column that consists of all ranks
  struct LaneState {
    std::map<int, std::shared_ptr<PluginBackend>> libraries;  // by column
    std::vector<CollectiveBackend*> across;
    CollectiveBackend* inside = nullptr;
  };

  ProcessSetNetwork(const JobGroup& job, const NetworkConfig& config, const Plugin* plugin,
                    ProcessSetNetworkOptions options);

  bool has_peers() const { return (flat_ ? layout().size() : layout().hosts()) > 1; }
  const HostLayout& layout() const { return options_.layout; }
  std::uint64_t ContextOf(Purpose purpose, int index = 0) const;
  EndpointOptions OptionsForPair(Purpose purpose, int peer);
  void Wake();
  void MakeRelay(const JobGroup& job);
  Status CreateLibraryGroup(Lane lane, int column);
  // Returns whether a HierarchicalBackend runs the collectives.
  bool has_stages() const { return !flat_ && has_peers() && layout().size() > layout().hosts(); }
  std::vector<int> OwnColumns() const;  // only kWholeSet if the backend is flat
  std::vector<int> RanksOf(int column) const;
  int IndexInColumn(int column) const;
  std::shared_ptr<CollectiveBackend> MakeColumnBackend(Lane lane, int column,
                                                       EndpointWaiterOptions options);

  const std::shared_ptr<Transport> transport_;
  const std::shared_ptr<Store> store_;
  const std::uint64_t generation_;
  const bool flat_;
  const Plugin* const plugin_;
  const ProcessSetNetworkOptions options_;
  const std::vector<int> racks_;  // as for the NetworkGroup of the whole set
  const std::shared_ptr<Doorbell> bell_;
  std::array<LaneState, kLaneCount> lanes_;

  Mutex start_mutex_;
  std::function<void()> start_ HORA_GUARDED_BY(start_mutex_);
  std::atomic<bool> has_start_{false};

  std::unique_ptr<AbortRelay> relay_;  // declared last: its callbacks use the fields above
};

}  // namespace hora
