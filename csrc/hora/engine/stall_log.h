// Log warnings about stalled operations.
#pragma once

#include <span>

#include "hora/base/config.h"
#include "hora/tensor/rank_map.h"
#include "hora/wire/control_message.h"

namespace hora {

// Logs the stalls on global rank `rank`. Only the first few are listed, because a rank that skips a
// step leaves hundreds. `abort` is the stall timeout.
void LogStalls(int process_set, int rank, const RankMap& names, const Config& config,
               std::span<const StallSummary> stalls);

// Sets a process-wide callback, or null, that a rank calls after warnings that list it as missing,
// to log its stack trace. The callback must not block.
void SetStallCallback(void (*callback)(int rank));

}  // namespace hora
