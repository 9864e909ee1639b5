// Shutdown with a timeout, for an engine or process set that a stuck thread may still use.
#pragma once

#include <functional>
#include <string_view>

#include "hora/base/clock.h"
#include "hora/base/status.h"

namespace hora {

// Calls `shut_down` until it succeeds, then returns true. A failed call blocks for a few seconds.
// After `timeout`, logs an error about `what` and returns false. The caller must then leak the
// object, because a thread still uses it.
bool ShutdownWithTimeout(const std::function<Status()>& shut_down, int rank, std::string_view what,
                         Duration timeout = std::chrono::minutes(1));

}  // namespace hora
