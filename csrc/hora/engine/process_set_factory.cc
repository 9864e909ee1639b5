#include "hora/engine/process_set_factory.h"

#include <functional>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/collectives/collective_backend.h"
#include "hora/collectives/compressed_backend.h"
#include "hora/collectives/shm/shm_backend.h"
#include "hora/control/shm_link.h"
#include "hora/engine/lanes/device_lane.h"
#include "hora/engine/lanes/direct_calls.h"
#include "hora/engine/lanes/early_sends.h"
#include "hora/negotiation/tree_position.h"

namespace hora {
namespace {

TreePosition TreeOf(const ProcessSetOptions& options) {
  return TreePosition::Of(options.rank, options.layout, options.tunables.tree_fan_out);
}

// Returns the rank map of the ranks that share this host's board.
RankMap GlobalRanksOnBoard(const ProcessSetOptions& options) {
  if (options.layout.hosts() == 1) return options.global_ranks;
  return options.global_ranks.Subset(options.layout.ranks_of(options.layout.host_of(options.rank)));
}

// Returns a function that yields the set's abort reason, or OK.
std::function<Status()> AbortReasonOf(const ProcessSetOptions& options) {
  return [board = options.board] { return board->abort_status(); };
}

// Returns a shared-memory link to a neighbor on this host, or else a network link.
std::unique_ptr<Link> LinkTo(int neighbor, bool to_child, const ProcessSetOptions& options) {
  const HostLayout& layout = options.layout;
  const int host = layout.host_of(options.rank);
  const std::shared_ptr<Board>& board = options.board;
  const int self = layout.local_of(options.rank);
  if (layout.host_of(neighbor) != host) return options.network->MakeLink(neighbor);
  const int other = neighbor - layout.first_of(host);
  return to_child ? ShmLink::ToChild(board, self, other, GlobalRanksOnBoard(options))
                  : ShmLink::ToParent(board, self, other, GlobalRanksOnBoard(options));
}

// Creates a lane's host-memory backend for the set.
std::unique_ptr<CollectiveBackend> MakeBackend(const ProcessSetOptions& options, Lane lane,
                                               const WaitPolicy& wait, PreemptionHooks preemption) {
  std::unique_ptr<CollectiveBackend> intra_host = std::make_unique<ShmBackend>(
      options.board, ShmLaneOptions{.lane = lane,
                                    .rank = options.layout.local_of(options.rank),
                                    .wait = wait,
                                    .timeout = options.config.stall_abort,
                                    .global_ranks = GlobalRanksOnBoard(options),
                                    .preemption = preemption,
                                    .threads = options.resources.threads,
                                    .min_own_cores = options.resources.min_own_cores});
  if (options.layout.hosts() == 1) {
    intra_host = std::make_unique<CompressedBackend>(std::move(intra_host), options.rank,
                                                     /*inside_host=*/true);
  }
  if (options.network == nullptr) return intra_host;
  return options.network->MakeBackend(lane, std::move(intra_host),
                                      {.wait = wait,
                                       .timeout = options.config.stall_abort,
                                       .abort_reason = AbortReasonOf(options),
                                       .preemption = std::move(preemption)});
}

// Creates the GPU side of the same lane. `host` is the result of MakeBackend.
std::unique_ptr<DeviceLane> MakeDeviceLane(const ProcessSetOptions& options, Lane lane,
                                           CollectiveBackend& host, PreemptionHooks preemption) {
  const bool single_host = options.network == nullptr;
  const std::string name = single_host ? fmt::format("0.{}", options.id) : options.network->name();
  return std::make_unique<DeviceLane>(
      host, options.resources.device,
      DeviceLaneOptions{
          .rank = options.rank,
          .global_ranks = options.global_ranks,
          .layout = options.layout,
          .name = fmt::format("process set {}", options.id),
          .key = fmt::format("{}.{}", name, static_cast<int>(lane)),
          .config = options.config.device,
          .timeout = options.config.stall_abort,
          .abort_reason = AbortReasonOf(options),
          .preemption = std::move(preemption),
          .store = single_host ? nullptr : options.network->store(),
          .flat = !single_host && options.network->flat(),
          .assess_network = options.resources.assess_network,
          .across = single_host ? std::vector<CollectiveBackend*>() : options.network->across(lane),
          .inside = single_host ? nullptr : options.network->inside(lane)});
}

}  // namespace

ControlPlane Connect(const ProcessSetOptions& options) {
  const TreePosition position = TreeOf(options);
  std::vector<ControlPlane::Edge> edges;
  const auto add = [&](int neighbor, bool to_child) {
    edges.push_back(
        {.neighbor = neighbor, .link = LinkTo(neighbor, to_child, options), .to_child = to_child});
  };
  if (!position.is_root()) add(position.parent, false);
  for (const int child : position.children) add(child, true);
  return ControlPlane(std::move(edges), options.global_ranks);
}

NegotiatorOptions MakeNegotiatorOptions(const ProcessSetOptions& options) {
  NegotiatorOptions result{.position = TreeOf(options),
                           .cache_capacity = options.tunables.cache_capacity,
                           .stall_warning = options.config.stall_warning,
                           .stall_abort = options.config.stall_abort,
                           .global_ranks = options.global_ranks};
  result.earliest_stall_start = [](const TensorEntry* entry) {
    return entry->handle->times().EarliestStallStart();
  };
  const std::string& advice = options.config.group.timeout_advice;
  if (!advice.empty()) result.stall_advice = advice;
  return result;
}

std::unique_ptr<Executor> MakeExecutor(const ProcessSetOptions& options, Lane lane,
                                       const WaitPolicy& wait, TensorQueue& queue,
                                       std::shared_ptr<ErrorFeedbackStore> residuals,
                                       const PreemptionHooks& preemption) {
  auto host = MakeBackend(options, lane, wait, preemption);
  auto device = lane == Lane::kBulk ? MakeDeviceLane(options, lane, *host, preemption) : nullptr;
  ExecutorOptions executor{.process_set = options.id,
                           .rank = options.rank,
                           .size = options.layout.size(),
                           .global_ranks = options.global_ranks,
                           .tuning = options.tunables.tuning,
                           .join_divides_by_size = options.tunables.join_divides_by_size != 0,
                           .bulk = lane == Lane::kBulk,
                           .result_memory = options.resources.result_memory,
                           .residuals = std::move(residuals),
                           .over_network = options.network != nullptr &&
                                           (options.layout.hosts() > 1 || options.network->flat())};
  return std::make_unique<Executor>(std::move(executor), std::move(host), std::move(device), queue,
                                    *options.observer);
}

std::unique_ptr<CallPath> MakeCallPath(const ProcessSetOptions& options, TensorQueue& queue,
                                       GroupAccount& account) {
  ProcessSetNetwork* const network = options.network.get();
  if (network == nullptr || !network->runs_collectives()) {
    return std::make_unique<EarlySends>(queue, options.rank, options.layout.size());
  }
  return std::make_unique<DirectCalls>(
      *network,
      EndpointWaiterOptions{.rank = options.rank,
                            .global_ranks = options.global_ranks,
                            .timeout = options.config.stall_abort,
                            .abort_reason = AbortReasonOf(options)},
      queue, *options.observer, account);
}

}  // namespace hora
