// HORA_PORT_RANGE, which limits the ports that hora listens on.
//
// A port that is bound but not listening does not keep another process from binding that number.
// A process therefore locks a port of the range while it opens a listener there, and a launcher
// keeps the lock on the ports that it reserves. python/hora/_internal/ports.py does the same.
#pragma once

#include <cstdint>
#include <optional>

#include "hora/base/result.h"
#include "hora/base/unique_fd.h"

namespace hora {

struct PortRange {
  // Returns nullopt if the variable is unset, and kInvalidArgument unless it is LOW-HIGH.
  static Result<std::optional<PortRange>> FromEnvironment();

  int size() const { return high - low + 1; }
  bool Contains(std::uint16_t port) const { return low <= port && port <= high; }
  Status ExhaustedError() const;

  std::uint16_t low = 0;
  std::uint16_t high = 0;
};

// Returns the lock on `port` in this network namespace. On failure, sets errno (EADDRINUSE if
// another process has the lock).
UniqueFd LockPort(std::uint16_t port);

}  // namespace hora
