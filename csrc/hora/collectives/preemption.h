// Callbacks that let urgent work preempt a long collective.
#pragma once

#include <functional>

#include "hora/base/status.h"

namespace hora {

// Called by the thread that runs the collective, between steps and while it waits for peers.
// Neither callback may start a collective on the same lane.
struct PreemptionHooks {
  std::function<bool()> requested;  // whether urgent work is waiting; must cost only a few loads
  std::function<Status()> yield;    // runs that work; a non-OK status fails the collective
};

}  // namespace hora
