#include "hora/engine/engine.h"

#include <unistd.h>

#include <algorithm>
#include <exception>
#include <utility>

#include "hora/base/cgroup.h"
#include "hora/base/format.h"
#include "hora/cuda/cuda_runtime.h"
#include "hora/engine/bounded_shutdown.h"
#include "hora/engine/control_collectives.h"
#include "hora/engine/thread_count.h"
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

std::shared_ptr<ThreadPool> MakeThreadPool(const Config& config, const Board& host,
                                           int local_rank) {
  const int threads = ThreadCount(
      config.data_plane,
      {.cores = host.OwnCores(local_rank), .local_ranks = host.size(), .quota = CpuQuota()});
  return threads > 1 ? std::make_shared<ThreadPool>(threads) : nullptr;
}

int MinOwnCores(const Board& host) {
  int cores = host.OwnCores(0);
  for (int rank = 1; rank < host.size() && cores > 1; ++rank) {
    cores = std::min(cores, host.OwnCores(rank));
  }
  return cores;
}

}  // namespace

Result<Engine::Owner> Engine::Start(const Topology& topology, const Config& config, HostGroup group,
                                    DeviceContext::Open open) {
  return Start(topology, config, JobGroup::OnOneHost(std::move(group)), std::move(open));
}

Result<Engine::Owner> Engine::Start(const Topology& topology, const Config& config, JobGroup group,
                                    DeviceContext::Open open) {
  if (!open) open = [directory = config.network.plugin_directory] { return OpenCuda(directory); };
  try {
    HostGroup host = group.host;
    SetTopology set_topology{.layout = group.layout, .network = nullptr};
    std::shared_ptr<JobNetwork> network;
    if (group.transport != nullptr) {
      auto opened = JobNetwork::Open(topology.rank, config, std::move(group));
      if (!opened) {
        for (const PeerSocket& peer : host.peers) close(peer.fd);
        return Fail(std::move(opened.error()));
      }
      network = std::move(*opened);
      set_topology.network = network->global_set();
    }
    return Owner(new Engine(topology, config, std::move(host), std::move(network),
                            std::move(set_topology), std::move(open)));
  } catch (const std::exception& failure) {  // out of memory or threads
    return Fail(Error(StatusCode::kResource, "rank {}: the engine cannot start: {}", topology.rank,
                      failure.what()));
  }
}

Engine::Engine(const Topology& topology, const Config& config, HostGroup group,
               std::shared_ptr<JobNetwork> network, SetTopology set_topology,
               DeviceContext::Open open)
    : topology_(topology),
      config_(config),
      board_(group.board),
      board_rank_(set_topology.layout.local_of(topology.rank)),
      network_(std::move(network)),
      liveness_(topology.rank, std::move(group.peers), group.board,
                RankMap(config.group.global_ranks)),
      tunables_(group.tunables),
      result_memory_(std::make_shared<OutputPool>(config.data_plane.result_memory_bytes)),
      device_(std::make_shared<DeviceContext>(topology.rank, topology.local_rank,
                                              config.device.pinned_bytes, std::move(open))),
      threads_(MakeThreadPool(config, *board_, board_rank_)),
      timeline_(topology.rank),
      observers_({&metrics_, &timeline_}) {
  if (network_ != nullptr) network_->UseThreads(threads_);
  if (config.autotune.enabled && topology.rank == 0) {
    autotune_ = std::make_unique<Autotune>(config, tunables_, topology.size);
  }
  global_ = MakeSet(0, RankMap(config.group.global_ranks), topology.rank, board_,
                    std::move(set_topology));
  const std::lock_guard lock(sets_mutex_);
  sets_[0] = {.ranks = AllRanks(topology.size),
              .local_ranks = {},
              .set = global_,
              .symmetric = MakeAllocator(global_)};
}

void Engine::Deleter::operator()(Engine* engine) const {
  const auto shut_down = [engine] { return engine->Shutdown(); };
  if (ShutdownWithTimeout(shut_down, engine->topology_.rank, "the engine")) delete engine;
}

std::shared_ptr<ProcessSet> Engine::MakeSet(int id, RankMap names, int rank,
                                            std::shared_ptr<Board> board,
                                            SetTopology set_topology) {
  board->PlaceWindows(set_topology.layout.local_of(rank), NumaNodesOf(AllowedCores()));
  return ProcessSet::Make(
      ProcessSetOptions{.id = id,
                        .rank = rank,
                        .names = std::move(names),
                        .layout = std::move(set_topology.layout),
                        .board = std::move(board),
                        .network = std::move(set_topology.network),
                        .ranks_sharing_cores = ranks_sharing_cores(),
                        .tunables = tunables_,
                        .config = config_,
                        .resources = {.result_memory = result_memory_,
                                      .device = device_,
                                      .threads = threads_,
                                      .min_own_cores = MinOwnCores(*board_)},
                        .observer = &observers_,
                        .autotune = id == 0 ? autotune_.get() : nullptr,
                        .on_failure = [this](const Status& cause) { FailAll(cause); }});
}

std::shared_ptr<SymmetricAllocator> Engine::MakeAllocator(std::shared_ptr<ProcessSet> set) const {
  return std::make_shared<SymmetricAllocator>(board_, std::move(set), config_.stall_abort);
}

Result<std::shared_ptr<ProcessSet>> Engine::Find(int id) const {
  if (id == 0) return global_;
  Result<Entry> entry = EntryOf(id);
  if (!entry) return Fail(std::move(entry.error()));
  return std::move(entry->set);
}

Result<Engine::Entry> Engine::EntryOf(int id) const {
  const std::lock_guard lock(sets_mutex_);
  const auto found = sets_.find(id);
  if (found == sets_.end()) {
    std::string ids;
    for (const auto& [each, entry] : sets_)
      ids += fmt::format("{}{}", ids.empty() ? "" : ", ", each);
    return Fail(Error(StatusCode::kInvalidArgument,
                      "process set {} does not exist; existing process sets: {}", id, ids));
  }
  if (found->second.set != nullptr) return found->second;
  return Fail(Error(StatusCode::kInvalidArgument, "rank {} is not in process set {} ({})",
                    topology_.rank, id, RanksText(found->second.ranks)));
}

std::vector<std::shared_ptr<ProcessSet>> Engine::Sets() const {
  std::vector<std::shared_ptr<ProcessSet>> sets;
  const std::lock_guard lock(sets_mutex_);
  for (const auto& [id, entry] : sets_) {
    if (entry.set != nullptr) sets.push_back(entry.set);
  }
  return sets;
}

std::map<int, std::vector<int>> Engine::RanksOfSets() const {
  std::map<int, std::vector<int>> ranks;
  const std::lock_guard lock(sets_mutex_);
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

Result<int> Engine::AddProcessSet(const std::vector<int>& ranks) {
  if (Status status = CheckRanks(ranks); !status.ok()) return Fail(std::move(status));
  const std::lock_guard change_lock(change_mutex_);
  // The id is never reused, even after a failure, because a slow rank may still access its board.
  const int id = next_id_++;
  Entry entry{.ranks = ranks,
              .local_ranks = network_ == nullptr ? ranks : network_->OnThisHost(ranks)};
  Result<std::shared_ptr<ProcessSet>> set = AttachSet(id, entry);
  if (set && *set != nullptr) {
    entry.set = *set;
    entry.symmetric = MakeAllocator(*set);
  }
  const Status status = SyncStatus("hora.process_set.entered", set ? Status::Ok() : set.error());
  if (!status.ok()) {
    return Fail(Error(status, "a process set of {} cannot be made: {}", RanksText(ranks),
                      status.message()));
  }
  const std::shared_ptr<ProcessSet> added = entry.set;
  {
    const std::lock_guard lock(sets_mutex_);
    sets_[id] = std::move(entry);
  }
  // If the job was aborted before this set was added, abort the set too.
  if (added != nullptr && board_->aborted()) added->Abort(board_->abort_status());
  return id;
}

// Attaches to the set's existing board and connects to its members. Returns null on a non-member.
Result<std::shared_ptr<ProcessSet>> Engine::AttachSet(int id, const Entry& entry) {
  const RankMap names(entry.ranks);
  const int rank = names.GroupRankOf(topology_.rank);
  if (rank < 0) return nullptr;
  Result<std::shared_ptr<Board>> board = Board::OpenWithin(
      *board_, static_cast<std::uint64_t>(id), static_cast<int>(entry.local_ranks.size()));
  if (!board) return Fail(std::move(board.error()));
  SetTopology set_topology{.layout = HostLayout({static_cast<int>(entry.ranks.size())}),
                           .network = nullptr};
  if (network_ != nullptr) {
    set_topology.layout = network_->LayoutOf(entry.ranks);
    auto connected = network_->Connect({.key = static_cast<std::uint64_t>(id),
                                        .id = id,
                                        .rank = rank,
                                        .peer_ranks = names,
                                        .names = names,
                                        .layout = set_topology.layout,
                                        .board = *board,
                                        .timeout = config_.stall_abort});
    if (!connected) return Fail(std::move(connected.error()));
    set_topology.network = std::move(*connected);
  }
  try {
    return MakeSet(id, names, rank, std::move(*board), std::move(set_topology));
  } catch (const std::exception& failure) {  // out of memory or threads
    return Fail(Status(StatusCode::kResource, failure.what()));
  }
}

Status Engine::RemoveProcessSet(int id) {
  if (id == 0) {
    return Error(StatusCode::kInvalidArgument, "the global process set (0) cannot be removed");
  }
  const std::lock_guard change_lock(change_mutex_);
  Entry entry;
  {
    const std::lock_guard lock(sets_mutex_);
    const auto found = sets_.find(id);
    if (found == sets_.end()) {
      return Error(StatusCode::kInvalidArgument, "process set {} does not exist", id);
    }
    entry = found->second;
  }
  // A peer may lag far behind on the pending operations, so allow the full stall timeout.
  const Status left = entry.set != nullptr ? entry.set->Leave(config_.stall_abort) : Status::Ok();
  Status status = SyncStatus("hora.process_set.left", left);
  if (!status.ok()) return status;
  const std::lock_guard lock(sets_mutex_);
  sets_.erase(id);
  return Status::Ok();
}

Status Engine::SyncStatus(const std::string& name, const Status& local) {
  return AllgatherStatus(*global_, name, local, config_.stall_abort);
}

Result<std::shared_ptr<SymmetricMemory>> Engine::AllocateSymmetric(int id, std::size_t bytes,
                                                                   std::string_view description) {
  const Result<Entry> entry = EntryOf(id);
  if (!entry) return Fail(entry.error());
  // Hosts share no memory, and a flat backend would not use it.
  if (network_ != nullptr) return nullptr;
  return entry->symmetric->Allocate(bytes, description);
}

void Engine::FailAll(const Status& cause) {
  board_->Abort(topology_.rank, cause);
  for (const auto& set : Sets()) set->Abort(cause);
}

void Engine::Abort(const Status& cause) { FailAll(cause); }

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
  const auto leave = [&](ProcessSet& set) {
    Status status = set.Leave();
    if (all.ok()) all = std::move(status);
  };
  for (const auto& set : Sets()) {
    if (set != global_) leave(*set);
  }
  leave(*global_);
  liveness_.SendShutdown();
  if (network_ != nullptr) network_->Close();
  is_shut_down_ = all.ok();
  return all;
}

void Engine::CloseInForkedChild() noexcept {
  liveness_.CloseInForkedChild();
  if (network_ != nullptr) network_->CloseInForkedChild();
}

}  // namespace hora
