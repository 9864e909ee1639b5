// The cross-host connections of one process set.
#pragma once

#include <array>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/config.h"
#include "hora/base/result.h"
#include "hora/collectives/p2p/message_stream.h"
#include "hora/collectives/plugin/plugin_backend.h"
#include "hora/collectives/tcp/tcp_backend.h"
#include "hora/control/link.h"
#include "hora/membership/job_group.h"
#include "hora/net/secure/channel.h"
#include "hora/shm/board.h"
#include "hora/tensor/host_layout.h"
#include "hora/tensor/rank_map.h"

namespace hora {

struct ProcessSetNetworkOptions {
  int id = 0;          // process set id
  int rank = 0;        // group rank
  RankMap peer_ranks;  // maps group ranks to ranks in the job's PeerNetwork
  RankMap names;       // ranks for errors; equals peer_ranks except in a torch.distributed subgroup
  HostLayout layout;
  int tree_fan_out = 8;
  NetworkConfig config;
  const Plugin* plugin = nullptr;  // null selects TCP
  Duration timeout = std::chrono::seconds(300);
};

// Owns the channels until links and backends take them, and shares the job's network. Used by one
// thread, in ProcessSet's constructor, unless noted.
class ProcessSetNetwork {
 public:
  // Collective over the set. Blocks until this rank is connected to all its peers, or until the
  // deadline. An error names the peer and the cause.
  static Result<std::unique_ptr<ProcessSetNetwork>> Connect(const JobGroup& job,
                                                            const ProcessSetNetworkOptions& options,
                                                            TimePoint deadline);

  // Returns the link to a control tree neighbor on another host. See TcpLink for `wake`.
  std::unique_ptr<Link> TakeLink(int neighbor, std::function<void()> wake);

  // Returns a lane's backend over the whole set. `intra_host` is the backend for this host's ranks.
  std::unique_ptr<CollectiveBackend> MakeBackend(Lane lane,
                                                 std::unique_ptr<CollectiveBackend> intra_host,
                                                 TcpBackendOptions options);

  // Returns the cross-host part of the lane's backend. Null if the backend is not hierarchical or
  // this rank does not use the cross-host part.
  CollectiveBackend* across(Lane lane) const {
    return lanes_[static_cast<std::size_t>(lane)].across;
  }
  bool flat() const { return options_.config.flat(); }

  // Opens a point-to-point stream to a rank on another host, which must make the same call.
  // Thread-safe; blocks until the deadline at most. See TcpStream for `wake`.
  Result<std::unique_ptr<MessageStream>> ConnectP2p(int peer, TimePoint deadline,
                                                    std::function<void()> wake) const;

  const std::shared_ptr<Store>& store() const { return store_; }
  std::uint64_t generation() const { return generation_; }  // the job's generation

  // Aborts the plugin libraries, which cannot see an abort on the board. Thread-safe.
  void Abort() const noexcept;

 private:
  struct LaneState {
    std::vector<std::optional<Channel>> channels;  // indexed by position in Group()
    std::shared_ptr<PluginBackend> library;
    CollectiveBackend* across = nullptr;
  };

  ProcessSetNetwork(const JobGroup& job, const ProcessSetNetworkOptions& options)
      : peers_(job.network), store_(job.store), generation_(job.generation), options_(options) {}

  Status ConnectControl(TimePoint deadline);
  Status ConnectLane(Lane lane, TimePoint deadline);
  Status CreateGroup(LaneState& state, Lane lane);
  // Returns the group ranks that exchange data with this rank, including this rank.
  std::vector<int> Group() const;
  int IndexInGroup() const;

  const std::shared_ptr<PeerNetwork> peers_;
  const std::shared_ptr<Store> store_;
  const std::uint64_t generation_;
  const ProcessSetNetworkOptions options_;
  std::vector<std::pair<int, std::optional<Channel>>> control_;  // keyed by neighbor
  std::array<LaneState, kLaneCount> lanes_;
};

}  // namespace hora
