// Waits for the abort reason of a group, which may arrive after a connection has already failed.
#pragma once

#include <poll.h>

#include <functional>

#include "hora/base/clock.h"
#include "hora/base/handoff.h"
#include "hora/base/status.h"

namespace hora {

// Polls `abort_reason` for up to one second and returns its first non-OK status. Returns OK if
// there is none by then, or if `abort_reason` is empty.
inline Status WaitForAbortReason(const std::function<Status()>& abort_reason) {
  const TimePoint deadline = Now() + std::chrono::seconds(1);
  Status status;
  while (abort_reason && (status = abort_reason()).ok() && Now() < deadline) {
    HandOffIfDue();
    poll(nullptr, 0, 1);
  }
  return status;
}

}  // namespace hora
