#include "hora/engine/bounded_shutdown.h"

#include "hora/base/format.h"
#include "hora/base/logging.h"

namespace hora {

bool ShutdownWithTimeout(const std::function<Status()>& shut_down, int rank, std::string_view what,
                         Duration timeout) {
  const TimePoint deadline = Now() + timeout;
  while (true) {
    const Status status = shut_down();
    if (status.ok()) return true;
    if (Now() < deadline) continue;
    Log(LogLevel::kError, rank,
        fmt::format("{} cannot be shut down and keeps its memory and GPU resources until the "
                    "process exits: {}",
                    what, status.message()));
    return false;
  }
}

}  // namespace hora
