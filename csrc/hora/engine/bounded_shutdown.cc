#include "hora/engine/bounded_shutdown.h"

#include "hora/base/format.h"
#include "hora/base/logging.h"

namespace hora {

bool ShutdownWithTimeout(const std::function<Status()>& end, int rank, std::string_view what,
               Duration timeout) {
  const TimePoint deadline = SteadyClock::Instance().Now() + timeout;
  while (true) {
    const Status status = end();
    if (status.ok()) return true;
    if (SteadyClock::Instance().Now() < deadline) continue;
    Log(LogLevel::kError, rank,
        fmt::format("{} stays, with its memory and what it has of the GPU, until the process ends: "
                    "{}",
                    what, status.message()));
    return false;
  }
}

}  // namespace hora
