#include "hora/shm/core_spreading.h"

#include "hora/base/cpu_affinity.h"

namespace hora {

bool CoreTable::IsTaken(int core, int first, int last) const {
  for (int rank = first; rank < last; ++rank) {
    if (rank != self_ && Entry(rank).load(std::memory_order_relaxed) == core + 1) return true;
  }
  return false;
}

std::optional<int> CoreTable::MoveToFreeCore(std::optional<int> preferred) const {
  std::optional<int> free;
  if (preferred) free = MoveToCore([&](int core) { return core != *preferred || IsTaken(core); });
  if (!free) free = MoveToCore([&](int core) { return IsTaken(core); });
  if (free) Record(*free);
  return free;
}

void SpreadAcrossCores(const Board& board, int self) {
  // Stored per thread, not per board, or two process sets would move the thread back and forth.
  thread_local int own_core = -1;
  const CoreTable cores(board, self);
  if (const int current = CurrentCore(); current != own_core) {
    own_core = cores.IsTaken(current) ? cores.MoveToFreeCore(own_core).value_or(current) : current;
  }
  cores.Record(own_core);
}

}  // namespace hora
