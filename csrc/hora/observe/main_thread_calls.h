// The calls of the main thread, which background threads would otherwise hide.
#pragma once

#include <atomic>
#include <cstdint>

#include "hora/observe/call_history.h"

namespace hora {

// The threads of a framework, such as those of autograd, count as the main thread. Thread-safe.
struct MainThreadCalls {
  static MainThreadCalls& Instance();

  void Start(TimePoint now);     // forgets all calls
  void Add(bool is_background);  // counts a call when it is submitted

  CallHistory history;
  std::atomic<std::uint64_t> turns{0};  // the calls that have followed one of a background thread
  std::atomic<bool> is_background_last{false};
};

}  // namespace hora
