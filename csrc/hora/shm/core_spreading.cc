#include "hora/shm/core_spreading.h"

#include "hora/base/cpu_affinity.h"

namespace hora {

void SpreadAcrossCores(const Board& board, int self) {
  // Of the thread, not of the board: two process sets would else move it by turns.
  thread_local int own = -1;
  const auto is_taken = [&](int core) {
    for (int rank = 0; rank < board.size(); ++rank) {
      if (rank != self && board.flags(rank).claimed_core.load() == core + 1) return true;
    }
    return false;
  };
  if (const int here = CurrentCore(); here != own) {
    std::optional<int> free;
    if (is_taken(here)) {
      free = MoveToCore([&](int core) { return core != own || is_taken(core); });
      if (!free) free = MoveToCore(is_taken);
    }
    own = free.value_or(here);
  }
  std::atomic<std::int32_t>& claimed = board.flags(self).claimed_core;
  if (claimed.load() != own + 1) claimed.store(own + 1);
}

}  // namespace hora
