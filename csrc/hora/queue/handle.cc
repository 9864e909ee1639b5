#include "hora/queue/handle.h"

#include <utility>

#include "hora/base/check.h"

namespace hora {

void Handle::Complete(Status status, Outcome outcome) {
  Check(!done(), "a handle must complete only once");
  reservation_.reset();
  status_ = std::move(status);
  outcome_ = std::move(outcome);
  if (times_.is_recorded) times_.completed.Set(Now());
  done_.store(true);
}

}  // namespace hora
