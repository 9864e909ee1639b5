#include "hora/engine/resources/process_set_network.h"

#include <algorithm>
#include <string_view>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/collectives/abort_reason.h"
#include "hora/collectives/compressed_backend.h"
#include "hora/collectives/hierarchical/columns.h"
#include "hora/collectives/hierarchical/hierarchical_backend.h"
#include "hora/collectives/network/network_backend.h"
#include "hora/control/network_link.h"
#include "hora/negotiation/tree_position.h"

namespace hora {
namespace {

// A plugin backend that ProcessSetNetwork::Abort also references. A plugin library reports only a
// broken connection, so Execute returns the abort reason instead, which names the failed rank.
class SharedBackend final : public CollectiveBackend {
 public:
  SharedBackend(std::shared_ptr<CollectiveBackend> backend, std::function<Status()> abort_reason)
      : backend_(std::move(backend)), lost_(std::move(abort_reason)) {}

  std::string_view name() const override { return backend_->name(); }
  bool Supports(const OpParams& params) const override { return backend_->Supports(params); }
  void Retune(const Tuning& tuning) override { backend_->Retune(tuning); }
  Status Execute(CollectiveCall& call) override {
    Status status = backend_->Execute(call);
    if (status.code() != StatusCode::kPeerFailed) return status;
    const Status reason = WaitForAbortReason(lost_);
    return reason.ok() ? status : reason;
  }

 private:
  std::shared_ptr<CollectiveBackend> backend_;
  std::function<Status()> lost_;
};

// Codecs apply only between hosts, so a compressed call needs a backend with separate stages.
class BackendByCompression final : public CollectiveBackend {
 public:
  BackendByCompression(std::unique_ptr<CollectiveBackend> plain,
                       std::unique_ptr<CollectiveBackend> compressing)
      : plain_(std::move(plain)), compressing_(std::move(compressing)) {}

  std::string_view name() const override { return plain_->name(); }
  bool Supports(const OpParams& params) const override { return plain_->Supports(params); }
  bool NeedsAlltoallTable() const override { return plain_->NeedsAlltoallTable(); }
  void Retune(const Tuning& tuning) override { compressing_->Retune(tuning); }
  Status Execute(CollectiveCall& call) override {
    const bool compresses = call.params.compression.is_on() && call.absent.empty();
    return (compresses ? compressing_ : plain_)->Execute(call);
  }

 private:
  const std::unique_ptr<CollectiveBackend> plain_;
  const std::unique_ptr<CollectiveBackend> compressing_;
};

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
  for (int lane = 0; plugin != nullptr && lane < kLaneCount; ++lane) {
    for (const int column : network->OwnColumns()) {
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
  const std::lock_guard lock(start_mutex_);
  start_ = std::move(start);
  has_start_.store(start_ != nullptr);
}

// A polling thread finds the work itself, so the background thread may then stay asleep.
void ProcessSetNetwork::Wake() {
  if (has_start_.load() && has_start_.exchange(false)) {
    const std::lock_guard lock(start_mutex_);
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

std::unique_ptr<Endpoint> ProcessSetNetwork::OpenForDirectCalls() {
  return transport_->Open({.context = ContextOf(Purpose::kDirect), .wake = [this] { Wake(); }});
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
  return flat_ ? std::vector{0} : ColumnsOfRank(layout(), options_.rank);
}

std::vector<int> ProcessSetNetwork::RanksOf(int column) const {
  return flat_ ? RankSet::AllOf(layout().size()).ranks() : RanksOfColumn(layout(), column);
}

Status ProcessSetNetwork::CreateLibraryGroup(Lane lane, int column) {
  const std::vector<int> ranks = RanksOf(column);
  if (ranks.size() < 2) return Status::Ok();
  auto created = PluginBackend::Create(
      *plugin_, *store_,
      {.rank = IndexInColumn(),
       .size = static_cast<int>(ranks.size()),
       .global_ranks = options_.global_ranks.Subset(ranks),
       .group = fmt::format("{}.{}.{}", name(), static_cast<int>(lane), column),
       .timeout = options_.timeout});
  if (!created) return created.error();
  lanes_[static_cast<std::size_t>(lane)].libraries.push_back(std::move(*created));
  return Status::Ok();
}

// `index` is a position in OwnColumns.
std::unique_ptr<CollectiveBackend> ProcessSetNetwork::MakeColumnBackend(
    Lane lane, std::size_t index, EndpointWaiterOptions options) {
  const int column = OwnColumns()[index];
  const std::vector<int> ranks = RanksOf(column);
  options.context = ContextOf(Purpose::kColumn, column * kLaneCount + static_cast<int>(lane));
  options.rank = IndexInColumn();
  options.peers = options_.peer_ranks.Subset(ranks);
  options.global_ranks = options_.global_ranks.Subset(ranks);
  const auto& libraries = lanes_[static_cast<std::size_t>(lane)].libraries;
  const std::shared_ptr<PluginBackend> library = libraries.empty() ? nullptr : libraries[index];
  std::unique_ptr<CollectiveBackend> backend;
  if (library == nullptr) {
    backend =
        std::make_unique<NetworkBackend>(OneRankPerHost(ranks.size()), std::move(options), racks_);
  } else if (PluginLinks* const links = library->links()) {
    links->Connect(std::move(options));
    backend = std::make_unique<SharedBackend>(library, nullptr);  // link errors name the rank
  } else {
    backend = std::make_unique<SharedBackend>(library, std::move(options.abort_reason));
  }
  return std::make_unique<CompressedBackend>(std::move(backend), IndexInColumn(),
                                             /*inside_host=*/false, racks_);
}

std::unique_ptr<CollectiveBackend> ProcessSetNetwork::MakeBackend(
    Lane lane, std::unique_ptr<CollectiveBackend> intra_host, EndpointWaiterOptions options) {
  if (!has_peers()) return intra_host;
  options.transport = transport_;
  options.bell = bell_;
  if (flat_) return MakeColumnBackend(lane, 0, std::move(options));
  HierarchicalBackend::Backends across(OwnColumns().size());
  for (std::size_t i = 0; i < across.size(); ++i) {
    across[i] = MakeColumnBackend(lane, i, options);
    lanes_[static_cast<std::size_t>(lane)].across.push_back(across[i].get());
  }
  if (layout().size() == layout().hosts()) return std::move(across[0]);
  auto staged = std::make_unique<HierarchicalBackend>(layout(), options_.rank,
                                                      std::move(intra_host), std::move(across));
  if (plugin_ != nullptr) return staged;
  options.context = ContextOf(Purpose::kLane, static_cast<int>(lane));
  options.rank = options_.rank;
  options.peers = options_.peer_ranks;
  options.global_ranks = options_.global_ranks;
  return std::make_unique<BackendByCompression>(
      std::make_unique<NetworkBackend>(layout(), std::move(options), racks_), std::move(staged));
}

void ProcessSetNetwork::Abort() noexcept {
  if (relay_ != nullptr) relay_->BroadcastAbort();
  for (const LaneState& state : lanes_) {
    for (const auto& library : state.libraries) library->Abort();
  }
}

}  // namespace hora
