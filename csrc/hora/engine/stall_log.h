// Log warnings about stalled operations.
#pragma once

#include <span>

#include "hora/base/config.h"
#include "hora/tensor/rank_map.h"
#include "hora/wire/control_message.h"

namespace hora {

// Logs the stalls on global rank `rank`. Lists only the first few, because a rank that skips a step
// stalls hundreds of operations. `abort` is the stall timeout.
void LogStalls(int process_set, int rank, const RankMap& names, const Config& config,
               std::span<const StallSummary> stalls);

// Sets the process-wide callback that logs a rank's stack trace; null removes it. A rank calls the
// callback after a stall warning lists that rank as missing. The callback must not block.
void SetStallCallback(void (*callback)(int rank));

}  // namespace hora
