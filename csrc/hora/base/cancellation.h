// Cancellation of blocking waits, for example on Ctrl-C.
#pragma once

#include <functional>

#include "hora/base/clock.h"
#include "hora/base/status.h"

namespace hora {

// Installs a cancellation check for this thread. Blocking waits call the check periodically; once
// the check has failed, every wait returns its error. Only the check may nest another scope.
class CancellationScope {
 public:
  explicit CancellationScope(std::function<Status()> check);
  ~CancellationScope();
  CancellationScope(const CancellationScope&) = delete;
  CancellationScope& operator=(const CancellationScope&) = delete;

 private:
  friend Status CheckCancelled();

  const std::function<Status()> check_;
  Status status_;
};

// Runs this thread's cancellation check. Returns OK if the thread has none.
Status CheckCancelled();

// Returns the time until which this thread may sleep before its next check; at most `deadline`.
TimePoint NextCancellationCheck(TimePoint deadline);

}  // namespace hora
