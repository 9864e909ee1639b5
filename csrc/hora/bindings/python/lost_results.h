// Raises an error in the script if GPU operations are aborted after they have returned.
//
// The abort releases the streams. A script that is blocked in a copy from the GPU, such as that of
// torch.save, would continue with invalid values and make no call that could raise the error. The
// main thread therefore raises it before its next bytecode instruction, like KeyboardInterrupt, and
// again until the FailureTracker of hora.core.failure_tracker finds that the script has got it.
#pragma once

#include <pybind11/pybind11.h>

#include "hora/base/status.h"

namespace hora::bindings {

// Schedules the error. Callable from any thread without the GIL, and does not block.
void ScheduleLostResultsError(const Status& error);
// Returns whether an operation may return before the GPU has finished it, which it may not once a
// failure is on its way to the script. Callable in the same way.
bool AllowAsyncCompletion();
// Returns the first scheduled error since the last reset, even if it has been raised, or OK.
Status LostResults();

// The functions below require the GIL.

// Forgets the errors of the previous engine. Errors are raised only with a `tracker`.
void ResetLostResultsErrors(pybind11::object tracker = {});
// Raises the scheduled error now, unless the script has got it or another failure.
void RaiseScheduledLostResultsError();
// Suppresses current and future errors, because the script knows that the job has failed. If it
// continues, its GPU operations wait for the device.
void SuppressLostResultsErrors();

// Encloses the creation of an exception. That runs Python code, which the scheduled error must not
// interrupt.
class FailureScope {
 public:
  FailureScope();
  ~FailureScope();
  FailureScope(const FailureScope&) = delete;
  FailureScope& operator=(const FailureScope&) = delete;

  // Records a failure of the group. If it reaches the script, it replaces the scheduled error.
  void Track(pybind11::handle exception) const;
};

}  // namespace hora::bindings
