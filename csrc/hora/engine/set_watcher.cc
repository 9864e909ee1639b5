#include "hora/engine/set_watcher.h"

#include <exception>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/service_thread.h"
#include "hora/membership/health/liveness.h"

namespace hora {

SetWatcher::SetWatcher(std::shared_ptr<Board> host, int self)
    : host_(std::move(host)), self_(self) {
  if (host_->size() == 1) return;
  thread_ = StartServiceThread("hora-sets", [this](const std::stop_token& stop) { Run(stop); });
}

std::function<void()> SetWatcher::StartNotifier(Members members) const {
  return [host = host_, members = std::move(members)] {
    if (members.board->started().exchange(true)) return;
    for (const int rank : members.host_ranks) host->presence(rank).Notify();
  };
}

void SetWatcher::Add(std::shared_ptr<ProcessSet> set, Members members) {
  const MutexLock lock(mutex_);
  const auto added = sets_.emplace(std::move(set), std::move(members)).first;
  Update(*added->first, added->second);  // the other members may be ahead of this rank
}

void SetWatcher::Remove(const std::shared_ptr<ProcessSet>& set) {
  const MutexLock lock(mutex_);
  const auto removed = sets_.extract(set);
  if (removed.empty()) return;
  const Members& members = removed.mapped();
  if (members.board == host_) return;  // Liveness keeps the states of that board
  members.board->presence(set->rank() - members.first).state.store(RankState::kLeft);
}

void SetWatcher::Run(const std::stop_token& stop) {
  RankPresence& own = host_->presence(self_);
  const std::stop_callback wake_to_stop(stop, [&own] { own.Notify(); });
  for (;;) {
    const std::uint32_t seen = own.events.load();
    if (stop.stop_requested()) return;
    {
      const MutexLock lock(mutex_);
      for (const auto& [set, members] : sets_) Update(*set, members);
    }
    FutexWait(own.events, seen, Now() + std::chrono::minutes(1));
  }
}

void SetWatcher::Update(ProcessSet& set, const Members& members) const try {
  Board& board = *members.board;
  for (int local = 0; local < board.size(); ++local) {
    const RankPresence& in_job =
        host_->presence(members.host_ranks[static_cast<std::size_t>(local)]);
    const RankState state = in_job.state.load();
    if (state < RankState::kLeft || board.presence(local).state == RankState::kLeft) continue;
    const int rank = set.global_ranks().Of(members.first + local);
    const Status cause = state == RankState::kDied
                             ? Liveness::DeathOf(rank, in_job.pid.load())
                             : Error(StatusCode::kShutDown,
                                     "rank {} has shut down without creating this group. Create "
                                     "the group on all of its ranks",
                                     rank)
                                   .WithReason(ErrorReason::kPeerExited, RankSet::Of(rank));
    if (!board.aborted()) board.Abort(rank, cause);
    set.FailTransfersWith(members.first + local, cause);
  }
  if (board.started().load() || board.aborted()) set.Start();
} catch (const std::exception& failure) {  // out of memory or threads
  const int rank = set.global_ranks().Of(set.rank());
  members.board->Abort(rank, Error(StatusCode::kResource, "rank {} cannot start its thread: {}",
                                   rank, failure.what()));
}

}  // namespace hora
