// Recognizes that this process was stopped, so that the time does not count against its peers.
#pragma once

#include <chrono>

#include "hora/base/clock.h"

namespace hora {

// Returns whether a timer that was `due` has fired so late that the process cannot have been
// running, as after Ctrl-Z or the migration of a virtual machine.
constexpr bool WasStopped(TimePoint due, TimePoint now) {
  return now > due && now - due > std::chrono::seconds(1);
}

}  // namespace hora
