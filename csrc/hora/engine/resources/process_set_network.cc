#include "hora/engine/resources/process_set_network.h"

#include <algorithm>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/collectives/compressed_backend.h"
#include "hora/collectives/hierarchical/columns.h"
#include "hora/collectives/hierarchical/hierarchical_backend.h"
#include "hora/collectives/network/network_backend.h"
#include "hora/control/network_link.h"
#include "hora/negotiation/tree_position.h"

namespace hora {
namespace {

HostLayout OneRankPerHost(std::size_t hosts) { return HostLayout(std::vector<int>(hosts, 1)); }

// In a flat set, each rank counts as a host.
std::vector<int> RacksOfSet(const JobGroup& job, const ProcessSetNetworkOptions& set, bool flat) {
  std::vector<int> hosts;
  for (int rank = 0; rank < set.layout.size() && !job.racks.by_host.empty(); ++rank) {
    if (flat || set.layout.local_of(rank) == 0) {
      hosts.push_back(job.layout.host_of(set.peer_ranks.Of(rank)));
    }
  }
  return job.racks.Of(hosts);
}

}  // namespace

Result<std::shared_ptr<ProcessSetNetwork>> ProcessSetNetwork::Make(
    const JobGroup& job, const NetworkConfig& config, const Plugin* plugin,
    ProcessSetNetworkOptions options) {
  const std::shared_ptr<ProcessSetNetwork> network(
      new ProcessSetNetwork(job, config, plugin, std::move(options)));
  std::vector<int> columns = network->OwnColumns();
  if (network->has_stages()) columns.push_back(kWholeSet);
  for (int lane = 0; plugin != nullptr && lane < kLaneCount; ++lane) {
    for (const int column : columns) {
      Status status = network->CreateLibraryGroup(static_cast<Lane>(lane), column);
      if (!status.ok()) return Fail(std::move(status));
    }
  }
  network->MakeRelay(job);
  return network;
}

ProcessSetNetwork::ProcessSetNetwork(const JobGroup& job, const NetworkConfig& config,
                                     const Plugin* plugin, ProcessSetNetworkOptions options)
    : transport_(job.transport),
      store_(job.store),
      generation_(job.generation),
      flat_(config.flat()),
      plugin_(plugin),
      options_(std::move(options)),
      racks_(RacksOfSet(job, options_, flat_)),
      bell_(options_.board, &options_.board->flags(layout().local_of(options_.rank)).doorbell) {}

void ProcessSetNetwork::MakeRelay(const JobGroup& job) {
  if (layout().hosts() == 1 || layout().local_of(options_.rank) != 0) return;
  std::vector<AbortRelay::Neighbor> neighbors;
  const TreePosition position = TreePosition::Of(layout().host_of(options_.rank), layout().hosts(),
                                                 job.host.tunables.tree_fan_out);
  for (const int host : position.neighbors()) {
    const int rank = layout().first_of(host);
    const int peer = options_.peer_ranks.Of(rank);
    neighbors.push_back(
        {.peer = peer, .name = options_.global_ranks.Of(rank), .host = job.HostOf(peer)});
  }
  relay_ = std::make_unique<AbortRelay>(*transport_, ContextOf(Purpose::kAborts),
                                        std::move(neighbors), options_.board, [this] { Wake(); });
}

void ProcessSetNetwork::Start() {
  if (relay_ != nullptr) relay_->Watch();
}

void ProcessSetNetwork::OnFirstMessage(std::function<void()> start) {
  const MutexLock lock(start_mutex_);
  start_ = std::move(start);
  has_start_.store(start_ != nullptr);
}

// A polling thread finds the work itself, so the background thread may then stay asleep.
void ProcessSetNetwork::Wake() {
  if (has_start_.load() && has_start_.exchange(false)) {
    const MutexLock lock(start_mutex_);
    if (start_ != nullptr) start_();
  }
  bell_->Ring(/*urgent=*/!bell_->is_polled());
}

std::uint64_t ProcessSetNetwork::ContextOf(Purpose purpose, int index) const {
  return HashCombine(HashCombine(options_.key, static_cast<std::uint64_t>(purpose)),
                     static_cast<std::uint64_t>(index));
}

EndpointOptions ProcessSetNetwork::OptionsForPair(Purpose purpose, int peer) {
  const auto [low, high] = std::minmax(options_.rank, peer);
  return {.context = HashCombine(ContextOf(purpose, low), static_cast<std::uint64_t>(high)),
          .is_control = purpose == Purpose::kControl,
          .is_passive = purpose == Purpose::kControl,
          .wake = [this] { Wake(); }};
}

std::unique_ptr<Link> ProcessSetNetwork::MakeLink(int neighbor) {
  return std::make_unique<NetworkLink>(*transport_, OptionsForPair(Purpose::kControl, neighbor),
                                       options_.peer_ranks.Of(neighbor),
                                       options_.global_ranks.Of(neighbor));
}

std::unique_ptr<NetworkStream> ProcessSetNetwork::MakeStream(int peer) {
  return std::make_unique<NetworkStream>(*transport_, OptionsForPair(Purpose::kMessages, peer),
                                         options_.peer_ranks.Of(peer));
}

std::unique_ptr<ConcurrentRunner> ProcessSetNetwork::MakeRunnerForDirectCalls() {
  return std::make_unique<ConcurrentRunner>(*transport_, ContextOf(Purpose::kDirect), group(),
                                            [this] { Wake(); });
}

NetworkGroup ProcessSetNetwork::group() const {
  return {.rank = options_.rank,
          .layout = flat_ ? OneRankPerHost(static_cast<std::size_t>(layout().size())) : layout(),
          .peers = options_.peer_ranks,
          .racks = racks_};
}

std::string ProcessSetNetwork::name() const {
  return fmt::format("{}.{}", generation_, options_.key);
}

std::vector<int> ProcessSetNetwork::OwnColumns() const {
  return flat_ ? std::vector{kWholeSet} : ColumnsOfRank(layout(), options_.rank);
}

std::vector<int> ProcessSetNetwork::RanksOf(int column) const {
  return column == kWholeSet ? RankSet::AllOf(size()).ranks() : RanksOfColumn(layout(), column);
}

int ProcessSetNetwork::IndexInColumn(int column) const {
  return column == kWholeSet ? options_.rank : layout().host_of(options_.rank);
}

Status ProcessSetNetwork::CreateLibraryGroup(Lane lane, int column) {
  const std::vector<int> ranks = RanksOf(column);
  if (ranks.size() < 2) return Status::Ok();
  auto created = PluginBackend::Create(
      *plugin_, *store_,
      {.rank = IndexInColumn(column),
       .size = static_cast<int>(ranks.size()),
       .global_ranks = options_.global_ranks.Subset(ranks),
       .group = fmt::format("{}.{}.{}", name(), static_cast<int>(lane), column),
       .timeout = options_.timeout});
  if (!created) return created.error();
  lanes_[static_cast<std::size_t>(lane)].libraries[column] = std::move(*created);
  return Status::Ok();
}

std::shared_ptr<CollectiveBackend> ProcessSetNetwork::MakeColumnBackend(
    Lane lane, int column, EndpointWaiterOptions options) {
  const std::vector<int> ranks = RanksOf(column);
  options.context = ContextOf(Purpose::kColumn, column * kLaneCount + static_cast<int>(lane));
  options.rank = IndexInColumn(column);
  options.peers = options_.peer_ranks.Subset(ranks);
  options.global_ranks = options_.global_ranks.Subset(ranks);
  if (plugin_ == nullptr) {
    return std::make_shared<NetworkBackend>(
        column == kWholeSet ? group().layout : OneRankPerHost(ranks.size()), std::move(options),
        racks_);
  }
  const auto& library = lanes_[static_cast<std::size_t>(lane)].libraries.at(column);
  library->Connect(std::move(options));
  return library;
}

std::unique_ptr<CollectiveBackend> ProcessSetNetwork::MakeBackend(
    Lane lane, std::unique_ptr<CollectiveBackend> intra_host, EndpointWaiterOptions options) {
  if (!has_peers()) return intra_host;
  options.transport = transport_;
  options.bell = bell_;
  HierarchicalBackend::Backends across;
  for (const int column : OwnColumns()) {
    across.push_back(std::make_unique<CompressedBackend>(MakeColumnBackend(lane, column, options),
                                                         IndexInColumn(column),
                                                         /*inside_host=*/false, racks_));
    lanes_[static_cast<std::size_t>(lane)].across.push_back(across.back().get());
  }
  if (!has_stages()) return std::move(across[0]);
  lanes_[static_cast<std::size_t>(lane)].inside = intra_host.get();
  using enum HierarchicalBackend::Scope;
  return std::make_unique<HierarchicalBackend>(
      layout(), options_.rank, std::move(intra_host), std::move(across),
      MakeColumnBackend(lane, kWholeSet, std::move(options)),
      plugin_ == nullptr ? kCompressedCalls : kAllCalls);
}

void ProcessSetNetwork::Abort() noexcept {
  if (relay_ != nullptr) relay_->BroadcastAbort();
  for (const LaneState& state : lanes_) {
    for (const auto& [column, library] : state.libraries) library->Abort();
  }
}

}  // namespace hora
