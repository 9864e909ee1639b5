// A connection breaks before anybody has said which rank is gone, and why.
#pragma once

#include <poll.h>

#include <functional>

#include "hora/base/clock.h"
#include "hora/base/status.h"

namespace hora {

// What `abort_reason` says within a second; OK where it says nothing, or is empty.
inline Status WaitForAbortReason(const std::function<Status()>& abort_reason) {
  const SteadyClock& clock = SteadyClock::Instance();
  const TimePoint end = clock.Now() + std::chrono::seconds(1);
  Status why;
  while (abort_reason && (why = abort_reason()).ok() && clock.Now() < end) poll(nullptr, 0, 1);
  return why;
}

}  // namespace hora
