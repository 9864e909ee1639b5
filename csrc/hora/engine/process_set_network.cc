#include "hora/engine/process_set_network.h"

#include <algorithm>
#include <numeric>
#include <string_view>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/collectives/abort_reason.h"
#include "hora/collectives/compressed_backend.h"
#include "hora/collectives/hierarchical/hierarchical_backend.h"
#include "hora/collectives/p2p/tcp_stream.h"
#include "hora/control/tcp_link.h"
#include "hora/negotiation/tree_position.h"

namespace hora {
namespace {

// The lane number in the channel id of point-to-point connections. Part of the wire format.
constexpr auto kP2pLane = static_cast<Lane>(3);
static_assert(static_cast<int>(kP2pLane) >= kLaneCount);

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

std::unique_ptr<CollectiveBackend> BackendOver(std::vector<std::optional<Channel>> channels,
                                               const std::shared_ptr<PluginBackend>& library,
                                               TcpBackendOptions options) {
  if (library == nullptr) {
    return std::make_unique<TcpBackend>(std::move(channels), std::move(options));
  }
  if (PluginLinks* const links = library->links()) {
    links->Connect(std::move(channels), std::move(options));
    return std::make_unique<SharedBackend>(library, nullptr);  // link errors name the rank
  }
  return std::make_unique<SharedBackend>(library, std::move(options.abort_reason));
}

ChannelId DataChannelId(int set, Lane lane) {
  return {
      .kind = ChannelId::Kind::kData, .lane = static_cast<std::uint8_t>(lane), .process_set = set};
}

}  // namespace

Result<std::unique_ptr<ProcessSetNetwork>> ProcessSetNetwork::Connect(
    const JobGroup& job, const ProcessSetNetworkOptions& options, TimePoint deadline) {
  std::unique_ptr<ProcessSetNetwork> network(new ProcessSetNetwork(job, options));
  Status status = network->ConnectControl(deadline);
  for (int lane = 0; status.ok() && lane < kLaneCount; ++lane) {
    status = network->ConnectLane(static_cast<Lane>(lane), deadline);
  }
  if (!status.ok()) return Fail(std::move(status));
  return network;
}

Status ProcessSetNetwork::ConnectControl(TimePoint deadline) {
  const HostLayout& layout = options_.layout;
  const int host = layout.host_of(options_.rank);
  const TreePosition position = TreePosition::Of(options_.rank, layout, options_.tree_fan_out);
  std::vector<int> neighbors = position.children;
  if (!position.is_root()) neighbors.push_back(position.parent);
  for (const int neighbor : neighbors) {
    if (layout.host_of(neighbor) == host) continue;
    const ChannelId id{.kind = ChannelId::Kind::kControl, .process_set = options_.id};
    Result<Channel> channel = peers_->Connect(options_.peer_ranks.Of(neighbor), id, deadline);
    if (!channel) return channel.error();
    control_.emplace_back(neighbor, std::move(*channel));
  }
  return Status::Ok();
}

std::vector<int> ProcessSetNetwork::Group() const {
  const HostLayout& layout = options_.layout;
  if (options_.config.flat()) {
    std::vector<int> all(static_cast<std::size_t>(layout.size()));
    std::iota(all.begin(), all.end(), 0);
    return all;
  }
  const int column = layout.local_of(options_.rank);
  if (layout.hosts() == 1 || column >= layout.columns()) return {};
  return layout.column_of(column);
}

int ProcessSetNetwork::IndexInGroup() const {
  return options_.config.flat() ? options_.rank : options_.layout.host_of(options_.rank);
}

Status ProcessSetNetwork::ConnectLane(Lane lane, TimePoint deadline) {
  LaneState& state = lanes_[static_cast<std::size_t>(lane)];
  const std::vector<int> group = Group();
  if (group.size() < 2) return Status::Ok();
  if (options_.plugin != nullptr) {
    const Status status = CreateGroup(state, lane);
    if (!status.ok() || state.library->links() == nullptr) return status;
  }
  for (const int rank : group) {
    std::optional<Channel>& end = state.channels.emplace_back();
    if (rank == options_.rank) continue;
    auto channel =
        peers_->Connect(options_.peer_ranks.Of(rank), DataChannelId(options_.id, lane), deadline);
    if (!channel) return channel.error();
    end = std::move(*channel);
  }
  return Status::Ok();
}

Status ProcessSetNetwork::CreateGroup(LaneState& state, Lane lane) {
  const std::vector<int> group = Group();
  const RankMap names = options_.names.Subset(group);
  auto created =
      PluginBackend::Create(*options_.plugin, *store_,
                            {.rank = IndexInGroup(),
                             .size = static_cast<int>(group.size()),
                             .names = names,
                             .group = fmt::format("{}.{}.{}.{}", generation_, options_.id,
                                                  static_cast<int>(lane), names.Of(0)),
                             .timeout = options_.timeout});
  if (!created) return created.error();
  state.library = std::move(*created);
  return Status::Ok();
}

std::unique_ptr<Link> ProcessSetNetwork::TakeLink(int neighbor, std::function<void()> wake) {
  const auto found = std::ranges::find(control_, neighbor, &decltype(control_)::value_type::first);
  Check(found != control_.end() && found->second, "neighbors are connected");
  Channel channel = std::move(*found->second);
  found->second.reset();
  return std::make_unique<TcpLink>(std::move(channel), options_.names.Of(neighbor), peers_,
                                   std::move(wake));
}

Result<std::unique_ptr<MessageStream>> ProcessSetNetwork::ConnectP2p(
    int peer, TimePoint deadline, std::function<void()> wake) const {
  const ChannelId id = DataChannelId(options_.id, kP2pLane);
  Result<Channel> channel = peers_->Connect(options_.peer_ranks.Of(peer), id, deadline);
  if (!channel) {
    if (options_.names.global_ranks() == options_.peer_ranks.global_ranks())
      return Fail(channel.error());
    // The network's error names group ranks, so add the global rank.
    const int global_rank = options_.names.Of(peer);
    return Fail(Error(channel.error(), "cannot connect to global rank {}; in group ranks: {}",
                      global_rank, channel.error().message())
                    .WithReason(channel.error().reason(), RankSet::Of(global_rank)));
  }
  return std::make_unique<TcpStream>(std::move(*channel), peers_, std::move(wake));
}

std::unique_ptr<CollectiveBackend> ProcessSetNetwork::MakeBackend(
    Lane lane, std::unique_ptr<CollectiveBackend> intra_host, TcpBackendOptions options) {
  LaneState& state = lanes_[static_cast<std::size_t>(lane)];
  const std::vector<int> group = Group();
  std::unique_ptr<CollectiveBackend> across;
  if (group.size() > 1) {
    options.rank = IndexInGroup();
    options.names = options_.names.Subset(group);
    across = std::make_unique<CompressedBackend>(
        BackendOver(std::move(state.channels), state.library, std::move(options)), IndexInGroup(),
        /*inside_host=*/false);
  }
  if (options_.config.flat()) return across == nullptr ? std::move(intra_host) : std::move(across);
  if (options_.layout.hosts() == 1) return intra_host;
  state.across = across.get();
  return std::make_unique<HierarchicalBackend>(options_.layout, options_.rank,
                                               std::move(intra_host), std::move(across));
}

void ProcessSetNetwork::Abort() const noexcept {
  for (const LaneState& state : lanes_) {
    if (state.library != nullptr) state.library->Abort();
  }
}

}  // namespace hora
