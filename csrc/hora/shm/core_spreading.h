// Keeps the ranks of a host on different cores without setting a fixed CPU affinity.
//
// Linux wakes a thread near the thread that wakes it, so ranks that wait for each other repeatedly
// end up on one core, where the waiting rank delays the rank that it waits for.
#pragma once

#include <atomic>
#include <cstdint>
#include <optional>

#include "hora/shm/board.h"

namespace hora {

// One rank's view of the cores that the ranks have recorded on the board. If `lane` is set, the
// table describes the threads that execute that lane. Otherwise it describes the threads that wait
// for handles. The entries are hints and may be stale. Borrows the board. Thread-safe.
class CoreTable {
 public:
  CoreTable(const Board& board, int self, std::optional<Lane> lane = std::nullopt)
      : board_(board), self_(self), lane_(lane), own_entry_(Entry(self)) {}

  // Records that this rank runs on `core`. Writes to shared memory only if the core has changed.
  void Record(int core) const {
    if (own_entry_.load(std::memory_order_relaxed) == core + 1) return;
    own_entry_.store(core + 1, std::memory_order_relaxed);
  }

  // Returns whether another rank (among [first, last), if given) has recorded `core`.
  bool IsTaken(int core) const { return IsTaken(core, 0, board_.size()); }
  bool IsTaken(int core, int first, int last) const;

  // Moves the calling thread to a core that is not taken, preferably `preferred`, and records that
  // core. Returns the core, or nullopt if the thread may not run on any free core.
  std::optional<int> MoveToFreeCore(std::optional<int> preferred = std::nullopt) const;

 private:
  // An entry holds the core number plus one; 0 means that no core has been recorded.
  std::atomic<std::int32_t>& Entry(int rank) const {
    RankFlags& flags = board_.flags(rank);
    return lane_ ? flags.lane(*lane_).core : flags.claimed_core;
  }

  const Board& board_;
  const int self_;
  const std::optional<Lane> lane_;
  std::atomic<std::int32_t>& own_entry_;
};

// Records the calling thread's core before the thread waits for a handle. If another rank has taken
// that core, moves the thread back to its previous core or to a free one. Costs nanoseconds if the
// thread has not migrated. Use only on hosts with a core for each rank. Thread-safe.
void SpreadAcrossCores(const Board& board, int self);

}  // namespace hora
