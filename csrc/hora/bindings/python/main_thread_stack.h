// The Python stack of the main thread, for a native thread that cannot wait long for the GIL.
#pragma once

#include <string>

namespace hora::bindings {

// Call once, with the GIL, on module import.
void PrepareMainThreadStack();

// Returns one line per frame, innermost first: `  File "train.py", line 7 in step`. If the GIL
// stays unavailable for a moment, the first line is "GIL held", and the frames may be missing. Call
// without the GIL. Thread-safe.
std::string MainThreadStack();

}  // namespace hora::bindings
