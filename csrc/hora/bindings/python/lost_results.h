// Raises an error in the script if GPU operations are aborted after they have returned.
//
// The abort releases the streams. A script that is blocked in a copy from the GPU, such as that of
// torch.save, would continue with invalid values and make no call that could raise the error. The
// main thread therefore raises it before its next bytecode instruction, like KeyboardInterrupt.
#pragma once

#include "hora/base/status.h"

namespace hora::bindings {

// Schedules the error. Callable from any thread without the GIL, and does not block.
void ScheduleLostResultsError(const Status& error);
// Returns false while errors are suppressed. Callable in the same way.
bool RaisesLostResultsErrors();

// The functions below require the GIL.

// Raises the scheduled error now, unless it is suppressed.
void RaiseScheduledLostResultsError();
// Suppresses current and future errors, because the script knows that the job has failed. If it
// continues, its GPU operations wait for the device.
void SuppressLostResultsErrors();
// Forgets the error and the suppression of the previous engine.
void ResetLostResultsErrors();

}  // namespace hora::bindings
