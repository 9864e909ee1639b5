// Keeps the ranks of a host on different cores, without binding them.
#pragma once

#include "hora/shm/board.h"

namespace hora {

// Linux wakes a thread near the one that wakes it, and knows nothing of ranks that wait for each
// other. So a thread that is about to work with them claims the core that it is on. If another rank
// has claimed that, it goes back to its last one, or to a free one. Costs nanoseconds where the
// thread has not moved. For hosts that have a core for each rank; any thread.
void SpreadAcrossCores(const Board& board, int self);

}  // namespace hora
