// The time that tests give to what they wait for.
#pragma once

#include <chrono>

#include "hora/base/clock.h"

namespace hora {

// More than anything takes on a busy machine, also with sanitizers.
inline constexpr Duration kLongTimeout = std::chrono::seconds(60);

inline TimePoint In(Duration duration) { return SteadyClock::Instance().Now() + duration; }

}  // namespace hora
