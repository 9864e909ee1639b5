#include "hora/engine/job_network.h"

#include <utility>

#include "hora/base/cancellation.h"
#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/negotiation/tree_position.h"

namespace hora {
namespace {

// The first byte of a rank's rendezvous payload.
constexpr char kOkPrefix = '=', kErrorPrefix = '!';

// Returns "FILE\nDESCRIPTION". The plugin's file name identifies the library family.
std::string PluginId(const Plugin& plugin) {
  return plugin.path.filename().string() + '\n' + plugin.description;
}
std::string_view FamilyOf(std::string_view id) { return id.substr(0, id.find('\n')); }
std::string_view LibraryOf(std::string_view id) { return id.substr(id.find('\n') + 1); }

}  // namespace

Result<std::unique_ptr<JobNetwork>> JobNetwork::Open(int rank, const Config& config,
                                                     JobGroup group) {
  std::unique_ptr<JobNetwork> network(new JobNetwork(rank, config, std::move(group)));
  Status status;
  if (config.network.library() != "tcp") {
    // Compare plugins first: ranks would wait forever for a peer that lacks the same plugin.
    status = network->OpenLibrary();
    status = network->SyncStatus(status, status.ok() ? PluginId(*network->plugin_) : "");
    if (!status.ok()) return Fail(std::move(status));
  }
  status = network->SyncStatus(network->ConnectAll());
  if (!status.ok()) return Fail(std::move(status));
  return network;
}

// A rank that fails publishes its error in the store. The other ranks poll the store as they wait.
Status JobNetwork::ConnectAll() {
  bool peer_failed = false;
  group_.network->SetAbortCheck([&] {
    if (Status status = CheckCancelled(); !status.ok()) return status;
    const Result<std::string> error = group_.store->Get(FailureKey(), Now());
    peer_failed = error.has_value();
    return peer_failed ? Status(StatusCode::kPeerFailed, *error) : Status::Ok();
  });
  Status status = StartHeartbeats();
  if (status.ok()) status = ConnectGlobalSet();
  group_.network->SetAbortCheck([board = group_.host.board] {  // for later process sets
    return board->abort_status();
  });
  if (status.ok() || peer_failed) return status;
  const std::string& host =
      group_.host_names[static_cast<std::size_t>(group_.layout.host_of(rank_))];
  const std::string text = fmt::format("rank {} on {}: {}", rank_, host, status.message());
  // If the store is unreachable, the other ranks time out instead.
  [[maybe_unused]] const Status ignored =
      group_.store->Set(FailureKey(), text.substr(0, kMaxStoreValueBytes));
  return status;
}

std::string JobNetwork::FailureKey() const {
  return fmt::format("hora/unconnected/{}", group_.generation);
}

Status JobNetwork::ConnectGlobalSet() {
  auto connected = Connect(0, rank_, {}, group_.layout);
  if (!connected) return connected.error();
  global_set_ = std::move(*connected);
  return Status::Ok();
}

// A second rendezvous. Without it, a fast rank whose program fails early would disappear while its
// neighbors are still connecting. `library` is a PluginId that must match on all ranks.
Status JobNetwork::SyncStatus(const Status& local, const std::string& library) {
  const std::string payload = local.ok() ? kOkPrefix + library : kErrorPrefix + local.message();
  const Result<RendezvousResult> result =
      group_.store->Rendezvous(rank_, group_.layout.size(), payload, Now() + config_.start_timeout);
  if (!local.ok()) return local;
  if (!result) return result.error();
  const std::string& first = result->payloads.front();
  for (std::size_t rank = 0; rank < result->payloads.size(); ++rank) {
    const std::string& received = result->payloads[rank];
    const std::string& host =
        group_.host_names[static_cast<std::size_t>(group_.layout.host_of(static_cast<int>(rank)))];
    if (received.starts_with(kErrorPrefix)) {
      return Error(StatusCode::kPeerFailed, "rank {} on {} cannot join: {}", rank, host,
                   received.substr(1))
          .WithReason(ErrorReason::kPeerInitFailed, RankSet::Of(static_cast<int>(rank)));
    }
    if (FamilyOf(received) != FamilyOf(first)) {
      return Error(StatusCode::kMismatch,
                   "library mismatch: rank {} on {} uses {}, but rank 0 uses {}. All ranks need "
                   "the same library; check HORA_MPI and what is installed on that host",
                   rank, host, LibraryOf(received), LibraryOf(first));
    }
  }
  return Status::Ok();
}

Status JobNetwork::OpenLibrary() {
  const std::string library = config_.network.library();
  Result<Plugin> plugin = OpenPlugin(library, config_.network.plugin_directory);
  if (!plugin) return plugin.error();
  plugin_ = std::move(*plugin);
  if (rank_ == 0 && group_.layout.hosts() > 1 && plugin_->functions->uses_links == 0) {
    Log(LogLevel::kWarning, rank_,
        fmt::format("tensors are sent between hosts over {} ({}), which hora neither authenticates "
                    "nor encrypts. Use it only on a trusted network, or select hora's TCP backend "
                    "with HORA_BACKEND=tcp (horarun --backend tcp)",
                    library, plugin_->description));
  }
  return Status::Ok();
}

Status JobNetwork::StartHeartbeats() {
  const HostLayout& layout = group_.layout;
  const int host = layout.host_of(rank_);
  if (layout.local_of(rank_) != 0) return Status::Ok();
  const TreePosition position =
      TreePosition::Of(host, layout.hosts(), group_.host.tunables.tree_fan_out);
  std::vector<int> hosts = position.children;
  if (!position.is_root()) hosts.push_back(position.parent);
  std::vector<Heartbeats::Neighbor> neighbors;
  const TimePoint deadline = Now() + config_.start_timeout;
  for (const int other : hosts) {
    const int rank = layout.first_of(other);
    auto channel = group_.network->Connect(rank, {.kind = ChannelId::Kind::kHeartbeat}, deadline);
    if (!channel) return channel.error();
    neighbors.push_back(
        {rank, group_.host_names[static_cast<std::size_t>(other)], std::move(*channel)});
  }
  heartbeats_ = std::make_unique<Heartbeats>(config_.network.heartbeat, std::move(neighbors),
                                             group_.host.board, *group_.network,
                                             RankMap(config_.group.global_ranks));
  return Status::Ok();
}

HostLayout JobNetwork::LayoutOf(const std::vector<int>& ranks) const {
  std::vector<int> sizes;
  int last_host = -1;
  for (const int rank : ranks) {
    const int host = group_.layout.host_of(rank);
    if (host != last_host) sizes.push_back(0);
    ++sizes.back();
    last_host = host;
  }
  return HostLayout(std::move(sizes));
}

std::vector<int> JobNetwork::OnThisHost(const std::vector<int>& ranks) const {
  const int host = group_.layout.host_of(rank_);
  std::vector<int> local_ranks;
  for (const int rank : ranks) {
    if (group_.layout.host_of(rank) == host) local_ranks.push_back(rank);
  }
  return local_ranks;
}

Result<std::shared_ptr<ProcessSetNetwork>> JobNetwork::Connect(int set, int rank,
                                                               const RankMap& names,
                                                               const HostLayout& layout) const {
  auto network =
      ProcessSetNetwork::Connect(group_,
                                 {.id = set,
                                  .rank = rank,
                                  .peer_ranks = names,
                                  .names = set == 0 ? RankMap(config_.group.global_ranks) : names,
                                  .layout = layout,
                                  .tree_fan_out = group_.host.tunables.tree_fan_out,
                                  .config = config_.network,
                                  .plugin = plugin_ ? &*plugin_ : nullptr,
                                  .timeout = config_.stall_abort},
                                 Now() + config_.start_timeout);
  if (!network) return Fail(std::move(network.error()));
  return std::shared_ptr<ProcessSetNetwork>(std::move(*network));
}

void JobNetwork::BroadcastAbort() {
  if (heartbeats_ != nullptr) heartbeats_->BroadcastAbort();
}

void JobNetwork::SendShutdown() {
  if (heartbeats_ != nullptr) heartbeats_->SendShutdown();
}

}  // namespace hora
