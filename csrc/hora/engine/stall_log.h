// What every rank's log says about operations that wait too long.
#pragma once

#include <span>

#include "hora/base/clock.h"
#include "hora/tensor/rank_map.h"
#include "hora/wire/control_message.h"

namespace hora {

// Warnings of global rank `rank`. A rank that skips a whole step leaves hundreds of names behind;
// the first few tell enough. `abort`: after so long the job ends.
void LogStalls(int process_set, int rank, const RankMap& names, Duration abort,
               std::span<const StallSummary> stalls);

// After such warnings, a rank that they miss calls this with its number, to add where its program
// is. It must not block. For the whole process, as the log is; null: nothing is called.
void SetStallCallback(void (*say_where)(int rank));

}  // namespace hora
