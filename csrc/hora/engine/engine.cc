#include "hora/engine/engine.h"

#include <unistd.h>

#include <algorithm>
#include <exception>
#include <optional>
#include <set>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/base/rank_loss.h"
#include "hora/cuda/cuda_runtime.h"
#include "hora/engine/bounded_shutdown.h"
#include "hora/negotiation/error_format.h"
#include "hora/shm/numa.h"

namespace hora {
namespace {

std::string RanksText(const std::vector<int>& ranks) {
  RankSet set;
  for (const int rank : ranks) set.Add(rank);
  return hora::RanksText(set);
}

std::vector<int> AllRanks(int size) { return RankSet::AllOf(size).ranks(); }

// Returns a key without the top bit, which the keys of derived engines have.
std::uint64_t KeyOfSet(std::uint64_t seed, const std::vector<int>& ranks) {
  std::uint64_t key = HashCombine(0, seed);
  for (const int rank : ranks) key = HashCombine(key, static_cast<std::uint64_t>(rank));
  return key & ~Engine::kDerivedKeyBit;
}

// Returns the layout of the job's `ranks`, or nullopt if the ranks of a host are not consecutive.
std::optional<HostLayout> LayoutWithin(const HostLayout& job, const std::vector<int>& ranks) {
  std::vector<int> sizes;
  std::set<int> hosts;
  int last_host = -1;
  for (const int rank : ranks) {
    const int host = job.host_of(rank);
    if (host != last_host && !hosts.insert(host).second) return std::nullopt;
    if (host != last_host) sizes.push_back(0);
    ++sizes.back();
    last_host = host;
  }
  return HostLayout(sizes);
}

DeviceContext::Open OrCudaPlugin(DeviceContext::Open open, const Config& config) {
  if (open) return open;
  return [directory = config.network.plugin_directory] { return OpenCuda(directory); };
}

}  // namespace

Result<Engine::Owner> Engine::Start(const Topology& topology, const Config& config, JobGroup group,
                                    DeviceContext::Open open) {
  try {
    HostGroup host = group.host;
    const SetPlan plan{.layout = group.layout,
                       .rank = topology.rank,
                       .members = {.board = host.board,
                                   .host_ranks = AllRanks(host.board->size()),
                                   .first = topology.rank - group.layout.local_of(topology.rank)}};
    std::shared_ptr<JobNetwork> network;
    if (group.transport != nullptr) {
      auto opened = JobNetwork::Open(topology.rank, config, std::move(group));
      if (!opened) {
        for (const PeerSocket& peer : host.peers) close(peer.fd);
        return Fail(std::move(opened.error()));
      }
      network = std::move(*opened);
    }
    auto job = std::make_shared<JobResources>(topology.rank, plan.layout, config, std::move(host),
                                              network);
    return Owner(new Engine(topology, config, std::move(job), plan,
                            network == nullptr ? nullptr : network->global_set(), std::move(open)));
  } catch (const std::exception& failure) {  // out of memory or threads
    return Fail(Error(StatusCode::kResource, "rank {}: the engine cannot start: {}", topology.rank,
                      failure.what()));
  }
}

Result<Engine::Owner> Engine::Derive(std::uint64_t key, const std::vector<int>& job_ranks,
                                     Config config, DeviceContext::Open open) const {
  open = OrCudaPlugin(std::move(open), config);  // the group opens its own device runtime
  config.network = job_->network_config;
  config.autotune.enabled = false;
  const Result<SetPlan> plan = Plan(key | kDerivedKeyBit, job_ranks);
  if (!plan) return Fail(plan.error());
  if (plan->rank < 0 || !job_->TryAddEngine()) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "rank {} cannot create a group of {}: it is not a member, or has shut down",
                      job_->rank, RanksText(job_ranks)));
  }
  Result<std::shared_ptr<ProcessSetNetwork>> network{nullptr};
  try {
    if (plan->layout.hosts() > 1 || (config.network.flat() && plan->layout.size() > 1)) {
      network = Connect(0, *plan, RankMap(config.group.global_ranks), config.stall_abort);
    }
    if (network) {
      return Owner(new Engine(TopologyOf(plan->rank, plan->layout), config, job_, *plan,
                              std::move(*network), std::move(open)));
    }
  } catch (const std::exception& failure) {  // out of memory
    network = Fail(Error(StatusCode::kResource, "rank {}: the engine cannot start: {}", job_->rank,
                         failure.what()));
  }
  job_->RemoveEngine();
  return Fail(std::move(network.error()));
}

Engine::Engine(const Topology& topology, const Config& config, std::shared_ptr<JobResources> job,
               const SetPlan& plan, std::shared_ptr<ProcessSetNetwork> network,
               DeviceContext::Open open)
    : topology_(topology),
      config_(config),
      job_(std::move(job)),
      board_(plan.members.board),
      device_(std::make_shared<DeviceContext>(topology.rank, topology.local_rank,
                                              config.device.pinned_bytes,
                                              OrCudaPlugin(std::move(open), config))),
      timeline_(topology.rank),
      observers_({&metrics_, &timeline_}) {
  if (config.autotune.enabled && topology.rank == 0) {
    autotune_ = std::make_unique<Autotune>(config, job_->tunables, topology.size);
  }
  global_ = MakeSet(0, plan, RankMap(config.group.global_ranks), std::move(network));
  {
    const MutexLock lock(sets_mutex_);
    sets_[0] = {
        .ranks = AllRanks(topology.size), .set = global_, .symmetric = MakeAllocator(global_)};
  }
  job_->watcher.Add(global_, plan.members);
}

void Engine::Deleter::operator()(Engine* engine) const {
  if (engine->on_delete_ != nullptr) engine->on_delete_(*engine);
  const auto shut_down = [engine] { return engine->Shutdown(); };
  if (ShutdownWithTimeout(shut_down, engine->topology_.rank, "the engine")) delete engine;
}

// Opens the board of the set's members on this host, if this rank is one of them.
Result<Engine::SetPlan> Engine::Plan(std::uint64_t key, const std::vector<int>& job_ranks) const {
  const HostLayout& hosts = job_->layout;
  const std::set<int> unique(job_ranks.begin(), job_ranks.end());
  const bool is_valid = !unique.empty() && unique.size() == job_ranks.size() &&
                        *unique.begin() >= 0 && *unique.rbegin() < hosts.size();
  const std::optional<HostLayout> layout = is_valid ? LayoutWithin(hosts, job_ranks) : std::nullopt;
  if (!layout) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "invalid group [{}]: the ranks must be unique and between 0 and {}, and the "
                      "ranks of each host must be adjacent",
                      StrJoin(job_ranks), hosts.size() - 1));
  }
  SetPlan plan{.key = key,
               .job_ranks = job_ranks,
               .layout = *layout,
               .rank = RankMap(job_ranks).GroupRankOf(job_->rank)};
  if (plan.rank < 0) return plan;
  const int host = layout->host_of(plan.rank);
  Result<std::shared_ptr<Board>> board =
      Board::OpenWithin(*job_->board, key, layout->size_of(host));
  if (!board) return Fail(std::move(board.error()));
  plan.members = {.board = std::move(*board), .host_ranks = {}, .first = layout->first_of(host)};
  for (const int rank : layout->ranks_of(host)) {
    plan.members.host_ranks.push_back(hosts.local_of(job_ranks[static_cast<std::size_t>(rank)]));
  }
  return plan;
}

Result<std::shared_ptr<ProcessSetNetwork>> Engine::Connect(int id, const SetPlan& plan,
                                                           const RankMap& global_ranks,
                                                           Duration timeout) const {
  if (job_->network == nullptr) return nullptr;
  return job_->network->Connect({.key = plan.key,
                                 .id = id,
                                 .rank = plan.rank,
                                 .peer_ranks = RankMap(plan.job_ranks),
                                 .global_ranks = global_ranks,
                                 .layout = plan.layout,
                                 .board = plan.members.board,
                                 .timeout = timeout});
}

// Every set except that of the rendezvous starts on first use.
std::shared_ptr<ProcessSet> Engine::MakeSet(int id, const SetPlan& plan, RankMap global_ranks,
                                            std::shared_ptr<ProcessSetNetwork> network) {
  const std::shared_ptr<Board>& board = plan.members.board;
  board->PlaceWindows(plan.layout.local_of(plan.rank), NumaNodesOf(AllowedCores()));
  return ProcessSet::Make(ProcessSetOptions{
      .id = id,
      .rank = plan.rank,
      .global_ranks = std::move(global_ranks),
      .job_ranks = RankMap(plan.job_ranks),
      .layout = plan.layout,
      .board = board,
      .network = std::move(network),
      .tunables = job_->tunables,
      .config = config_,
      .resources = {.result_memory = job_->result_memory,
                    .device = device_,
                    .threads = job_->threads,
                    .ranks_sharing_cores = ranks_sharing_cores(),
                    .min_own_cores = job_->min_own_cores,
                    .receipts = config_.group.is_torch_group ? job_->receipts : nullptr,
                    .job_status = [global = board_] { return global->abort_status(); },
                    .assess_network = [this] { return job_->AssessOwnNetwork(); }},
      .observer = &observers_,
      .autotune = id == 0 ? autotune_.get() : nullptr,
      .on_lazy_start = board == job_->board ? nullptr : job_->watcher.StartNotifier(plan.members),
      .on_failure = [this, board](const Status& cause) {
        FailSets(board->abort_origin(), cause);
      }});
}

std::shared_ptr<SymmetricAllocator> Engine::MakeAllocator(std::shared_ptr<ProcessSet> set) const {
  return std::make_shared<SymmetricAllocator>(job_->board, std::move(set), config_.stall_abort);
}

Result<std::shared_ptr<ProcessSet>> Engine::Find(int id) const {
  if (id == 0) return global_;
  return EntryOf(id).map([](const Entry& entry) { return entry.set; });
}

Result<Engine::Entry> Engine::EntryOf(int id) const {
  const MutexLock lock(sets_mutex_);
  const auto found = sets_.find(id);
  if (found == sets_.end()) {
    std::vector<int> ids;
    for (const auto& [each, entry] : sets_) ids.push_back(each);
    return Fail(Error(StatusCode::kInvalidArgument,
                      "process set {} does not exist; existing process sets: {}", id,
                      StrJoin(ids)));
  }
  if (found->second.set != nullptr) return found->second;
  return Fail(Error(StatusCode::kInvalidArgument, "rank {} is not in process set {} ({})",
                    topology_.rank, id, RanksText(found->second.ranks)));
}

std::vector<std::shared_ptr<ProcessSet>> Engine::Sets() const {
  std::vector<std::shared_ptr<ProcessSet>> sets;
  const MutexLock lock(sets_mutex_);
  for (const auto& [id, entry] : sets_) {
    if (entry.set != nullptr) sets.push_back(entry.set);
  }
  return sets;
}

std::map<int, std::vector<int>> Engine::RanksOfSets() const {
  std::map<int, std::vector<int>> ranks;
  const MutexLock lock(sets_mutex_);
  for (const auto& [id, entry] : sets_) ranks[id] = entry.ranks;
  return ranks;
}

Status Engine::CheckRanks(const std::vector<int>& ranks) const {
  const bool ascending =
      std::adjacent_find(ranks.begin(), ranks.end(), std::greater_equal<>()) == ranks.end();
  if (!ranks.empty() && ascending && ranks.front() >= 0 && ranks.back() < topology_.size) {
    return Status::Ok();
  }
  return Error(
      StatusCode::kInvalidArgument,
      "invalid process set [{}]: the ranks must be unique, ascending, and between 0 and {}",
      StrJoin(ranks), topology_.size - 1);
}

Result<std::vector<Engine::SetPlan>> Engine::PlanProcessSets(
    const std::vector<std::vector<int>>& sets) {
  Check(!is_derived(), "only the engine of a rendezvous has process sets");
  // A key is not reused after a failure either, because a slow rank may still open its board.
  const std::uint64_t change = changes_.fetch_add(1);
  std::vector<SetPlan> plans;
  for (const std::vector<int>& ranks : sets) {
    if (Status status = CheckRanks(ranks); !status.ok()) return Fail(std::move(status));
    Result<SetPlan> plan = Plan(KeyOfSet(change << 24 | plans.size(), ranks), ranks);
    if (!plan) {
      return Fail(Error(plan.error(), "a process set of {} cannot be made: rank {}: {}",
                        RanksText(ranks), topology_.rank, plan.error().message()));
    }
    plans.push_back(std::move(*plan));
  }
  return plans;
}

Result<int> Engine::AddProcessSet(const SetPlan& plan) {
  const int id = next_id_.fetch_add(1);
  Entry entry{.ranks = plan.job_ranks};
  if (plan.rank >= 0) {
    const RankMap global_ranks(plan.job_ranks);
    Result<std::shared_ptr<ProcessSetNetwork>> network{nullptr};
    try {
      network = Connect(id, plan, global_ranks, config_.stall_abort);
      if (network) entry.set = MakeSet(id, plan, global_ranks, *network);
    } catch (const std::exception& failure) {  // out of memory
      network = Fail(Status(StatusCode::kResource, failure.what()));
    }
    if (!network) {
      Abort(Error(network.error(), "a process set of {} cannot be made: rank {}: {}",
                  RanksText(entry.ranks), topology_.rank, network.error().message()));
      return Fail(board_->abort_status());
    }
    entry.symmetric = MakeAllocator(entry.set);
  }
  const std::shared_ptr<ProcessSet> added = entry.set;
  {
    const MutexLock lock(sets_mutex_);
    sets_[id] = std::move(entry);
  }
  if (added == nullptr) return id;
  job_->watcher.Add(added, plan.members);
  // A failure of the job before this set was added applies to the set too.
  if (board_->aborted()) FailSets(board_->abort_origin(), board_->abort_status());
  return id;
}

Status Engine::RemoveProcessSet(int id) {
  if (id == 0) {
    return Error(StatusCode::kInvalidArgument, "the global process set (0) cannot be removed");
  }
  std::shared_ptr<ProcessSet> set;
  {
    const MutexLock lock(sets_mutex_);
    const auto found = sets_.find(id);
    if (found == sets_.end()) {
      return Error(StatusCode::kInvalidArgument, "process set {} does not exist", id);
    }
    set = found->second.set;
  }
  if (set != nullptr) {
    // A peer may lag far behind on the pending operations, so allow the full stall timeout.
    if (Status status = set->Leave(config_.stall_abort); !status.ok()) return status;
    job_->watcher.Remove(set);
  }
  const MutexLock lock(sets_mutex_);
  sets_.erase(id);
  return board_->abort_status();
}

Result<std::shared_ptr<SymmetricMemory>> Engine::AllocateSymmetric(int id, std::size_t bytes,
                                                                   std::string_view description) {
  const Result<Entry> entry = EntryOf(id);
  if (!entry) return Fail(entry.error());
  // Hosts share no memory, and a flat backend would not use it.
  if (job_->network != nullptr || is_derived()) return nullptr;
  return entry->symmetric->Allocate(bytes, description);
}

// The loss of ranks aborts the sets that contain one of them. Any other failure aborts all sets.
void Engine::FailSets(int origin, const Status& cause) {
  board_->Abort(origin, cause);
  const int self = RankMap(config_.group.global_ranks).Of(topology_.rank);
  const bool is_contained = contains_failures_.load() && IsLossOfOtherRanks(cause, self);
  for (const auto& set : Sets()) {
    RankSet others = cause.ranks();
    others.Remove(set->global_ranks().Of(RankSet::AllOf(set->size())));
    if (is_contained && others == cause.ranks()) continue;
    set->Abort(origin, cause);
    if (!is_contained) set->FailTransfers(set->status());
  }
}

void Engine::Abort(const Status& cause) { FailSets(topology_.rank, cause); }

int Engine::failed_rank() const {
  const StatusCode cause = board_->abort_status().code();
  // A stall has no failed rank; Status::ranks() lists the late ranks instead.
  if (cause != StatusCode::kOk && cause != StatusCode::kStalled) return board_->abort_origin();
  for (const auto& set : Sets()) {
    if (set->shut_down_peer() >= 0) return set->shut_down_peer();
  }
  return -1;
}

Status Engine::Shutdown() {
  if (is_shut_down_) return Status::Ok();
  Status all;
  const auto leave = [&](const std::shared_ptr<ProcessSet>& set) {
    Status status = set->Leave();
    job_->watcher.Remove(set);
    if (all.ok()) all = std::move(status);
  };
  for (const auto& set : Sets()) {
    if (set != global_) leave(set);
  }
  leave(global_);
  if (std::exchange(is_in_job_, false)) job_->RemoveEngine();
  is_shut_down_ = all.ok();
  return all;
}

}  // namespace hora
