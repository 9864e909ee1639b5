// Ends an engine, or one of its process sets, which a thread may still be using.
#pragma once

#include <functional>
#include <string_view>

#include "hora/base/clock.h"
#include "hora/base/status.h"

namespace hora {

// Calls `end` until it succeeds, and returns true. An `end` that fails takes some seconds itself.
// After `timeout` this function gives up: it logs that `what` stays in memory, and returns false.
// The caller then must not destroy it, because a thread still works with it.
bool ShutdownWithTimeout(const std::function<Status()>& end, int rank, std::string_view what,
               Duration timeout = std::chrono::minutes(1));

}  // namespace hora
