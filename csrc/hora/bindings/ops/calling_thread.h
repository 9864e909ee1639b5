// Attributes a call to the main thread or to a background thread, for `hora status`.
#pragma once

#include <pybind11/pybind11.h>
#include <unistd.h>

#include <optional>

#include "hora/observe/main_thread_calls.h"

namespace hora::bindings {

// Requires the GIL. Only the first call of a thread other than the main thread runs Python code.
inline void RecordCallingThread() {
  thread_local std::optional<bool> is_background;
  if (!is_background) [[unlikely]] {
    is_background = false;
    try {
      is_background =
          gettid() != getpid() && pybind11::module_::import("hora._internal.stack_trace")
                                      .attr("is_background_thread")()
                                      .cast<bool>();
    } catch (const pybind11::error_already_set&) {  // the interpreter is exiting
      return;
    }
  }
  MainThreadCalls::Instance().Add(*is_background);
}

}  // namespace hora::bindings
