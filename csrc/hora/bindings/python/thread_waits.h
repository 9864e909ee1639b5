// Measures the waits of one thread for other ranks. ProcessAccount sums those of all threads.
#pragma once

#include <pybind11/pybind11.h>

#include "hora/base/clock.h"

namespace hora::bindings {

// All functions require the GIL. The waits of autograd's threads count for every thread, because
// those threads run the backward pass of the script.

void AddThreadWait(Duration duration);
Duration ThreadWaitTime();  // the total of the calling thread

// Installs `observer(is_start)` for the waits of the calling thread and of its CUDA streams, in
// place of any earlier observer. None removes it.
void SetWaitObserver(pybind11::object observer);
// Propagates the observer's exceptions. A wait that raises an exception has a start but no end.
void NotifyWaitObserver(bool is_start);

}  // namespace hora::bindings
