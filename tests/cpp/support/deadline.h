// Timeouts and deadlines for tests.
#pragma once

#include <chrono>

#include "hora/base/clock.h"

namespace hora {

// Long enough for anything on a busy machine, even with sanitizers.
inline constexpr Duration kLongTimeout = std::chrono::seconds(60);

inline TimePoint In(Duration duration) { return SteadyClock::Instance().Now() + duration; }

}  // namespace hora
