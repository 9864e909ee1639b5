// Log warnings about stalled operations.
#pragma once

#include <span>
#include <string_view>

#include "hora/base/config.h"
#include "hora/engine/call_sequence.h"
#include "hora/tensor/rank_map.h"
#include "hora/wire/control_message.h"

namespace hora {

// The remedy for a stall in a torch.distributed group.
inline constexpr std::string_view kGroupTimeoutAdvice =
    "give the group a longer timeout (timeout= of init_process_group or new_group)";

// Logs the stalls on global rank `rank`. Lists only the first few, because a rank that skips a step
// stalls hundreds of operations. `calls` translates generated names into call descriptions.
void LogStalls(int process_set, int rank, const RankMap& names, const Config& config,
               std::span<const StallSummary> stalls, const CallSequence& calls = {});

// Sets the process-wide callback that logs a rank's stack trace; null removes it. A rank calls the
// callback after a stall warning lists that rank as missing. The callback must not block.
void SetStallCallback(void (*callback)(int rank));

// Sets the process-wide callback for a torch.distributed group that has timed out; null removes it.
// Every rank of the group calls it once, including the late ranks. The callback must not block.
void SetGroupTimeoutCallback(void (*callback)());
void NotifyGroupTimeout();

}  // namespace hora
