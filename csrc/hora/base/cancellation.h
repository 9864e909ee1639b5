// Calling away a thread that waits for other ranks, as Ctrl-C does with Python's main thread.
#pragma once

#include <functional>

#include "hora/base/clock.h"
#include "hora/base/status.h"

namespace hora {

// While it lives, this thread asks now and then, wherever it may wait for long. From the first
// answer on that is not ok, such waits end, and that answer is why. One at a time on a thread.
class Interruptible {
 public:
  explicit Interruptible(std::function<Status()> ask);
  ~Interruptible();
  Interruptible(const Interruptible&) = delete;
  Interruptible& operator=(const Interruptible&) = delete;

 private:
  friend Status CalledAway();

  const std::function<Status()> ask_;
  Status answer_;
};

Status CalledAway();                    // ok on a thread that nobody calls away
TimePoint NextAsk(TimePoint deadline);  // until when this thread may sleep before it asks again

}  // namespace hora
