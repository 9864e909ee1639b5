// Starts and aborts a rank's process sets in response to the other ranks of its host.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <stop_token>
#include <thread>
#include <vector>

#include "hora/base/mutex.h"
#include "hora/engine/process_set.h"
#include "hora/shm/board.h"

namespace hora {

// An unused set has no thread, so one thread per job watches all sets of this rank. The thread
// starts a set when another local member has started it, because stall reports and aborts need the
// negotiator of every member. When a local member has ended without leaving a set, the thread
// aborts the set and fails the transfers with that member. The thread sleeps on
// RankPresence::events. Thread-safe.
class SetWatcher {
 public:
  // The members of a set on this host.
  struct Members {
    std::shared_ptr<Board> board;  // the set's board
    std::vector<int> host_ranks;   // for each rank on `board`, its index on the host's board
    int first = 0;                 // the group rank of the first member
  };

  // `self` is this rank's index on `host`. Throws std::system_error if the thread cannot start.
  SetWatcher(std::shared_ptr<Board> host, int self);

  // Returns the function for ProcessSetOptions::on_lazy_start.
  std::function<void()> StartNotifier(Members members) const;

  void Add(std::shared_ptr<ProcessSet> set, Members members);
  // Records that this rank has left the set, so that its later death does not abort the set. Does
  // nothing if the set is not watched.
  void Remove(const std::shared_ptr<ProcessSet>& set);

 private:
  void Run(const std::stop_token& stop);
  void Update(ProcessSet& set, const Members& members) const;

  const std::shared_ptr<Board> host_;
  const int self_;
  Mutex mutex_;
  std::map<std::shared_ptr<ProcessSet>, Members> sets_ HORA_GUARDED_BY(mutex_);
  std::jthread thread_;  // declared last; absent if this rank is alone on its host
};

}  // namespace hora
