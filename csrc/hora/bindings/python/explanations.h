// Adds to stall warnings and errors what hora.diagnosis.explanations knows about their cause.
#pragma once

#include <string>

#include "hora/base/status.h"
#include "hora/engine/stall_log.h"

namespace hora::bindings {

// Logs the warning from another thread, unless the job has already warned about its cause. Logs it
// without an explanation if that takes too long, for example because the GIL is held. Any thread
// may call this function, which does not block.
void LogExplainedStall(StallWarning warning);

// Returns the message of `status`, with an explanation if one applies. Requires the GIL, which it
// releases for up to about two seconds after a timeout.
std::string ExplainedMessage(const Status& status, bool is_c10d_collective = false);

// Returns `status`, with the ranks that ExplainedMessage has found if it is a timeout on the GPU.
Status WithLateRanks(const Status& status);

}  // namespace hora::bindings
