// Calls of a launcher's library, which have no timeout.
#pragma once

#include <chrono>
#include <functional>
#include <optional>
#include <string>

#include "hora/base/stop_detection.h"

namespace hora::bootstrap {

inline constexpr Duration kFinalizeTimeout = std::chrono::seconds(5);

// Returns the result of `call`, which runs in a thread or a child process, or nullopt at the
// deadline. A child keeps the library's symbols, state and calls of exit out of this process. With
// `at_exit`, a child whose result is not "" remains, and calls that when this process exits.
std::optional<std::string> RunIsolated(bool in_child, RunningDeadline& deadline,
                                       std::function<std::string()> call,
                                       const std::function<void()>& at_exit = nullptr);

}  // namespace hora::bootstrap
