// Calling away a thread that waits for other ranks, as Ctrl-C does with Python's main thread.
#pragma once

#include <functional>

#include "hora/base/clock.h"
#include "hora/base/status.h"

namespace hora {

// While it lives, this thread asks now and then, wherever it may wait for long. From the first
// answer on that is not ok, such waits end, and that answer is why. One at a time on a thread.
class CancellationScope {
 public:
  explicit CancellationScope(std::function<Status()> ask);
  ~CancellationScope();
  CancellationScope(const CancellationScope&) = delete;
  CancellationScope& operator=(const CancellationScope&) = delete;

 private:
  friend Status CheckCancelled();

  const std::function<Status()> ask_;
  Status answer_;
};

Status CheckCancelled();                    // ok on a thread that nobody calls away
TimePoint NextCancellationCheck(TimePoint deadline);  // until when this thread may sleep before it asks again

}  // namespace hora
