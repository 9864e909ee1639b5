#include "hora/engine/resources/autotune.h"

#include <fcntl.h>

#include <cerrno>
#include <cstring>

#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/base/wait.h"
#include "hora/base/write_all.h"

namespace hora {
namespace {

// Each chunk synchronizes all ranks, which costs microseconds per rank when ranks share cores.
std::uint64_t MinChunkBytes(int ranks, int cores) {
  constexpr std::uint64_t kMinBytes = 16u << 10;
  return ranks <= cores ? kMinBytes : kMinBytes * static_cast<std::uint64_t>(ranks);
}

}  // namespace

Autotune::Autotune(const Config& config, const Tunables& tunables, int ranks)
    : tuner_({.start = tunables.tuning,
              .window_bytes = tunables.window_bytes,
              .min_chunk_bytes = MinChunkBytes(ranks, UsableCores()),
              .warmup_samples = config.autotune.warmup_samples,
              .steps_per_sample = config.autotune.steps_per_sample,
              .max_samples = config.autotune.max_samples}),
      log_path_(config.autotune.log) {
  if (log_path_.empty()) return;
  log_ = UniqueFd(open(log_path_.c_str(), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644));
  Write(tuner_.TakeLog());
}

std::optional<Tuning> Autotune::Step(std::uint64_t bytes, TimePoint began, TimePoint ended) {
  tuner_.Step(bytes, began, ended);
  if (std::string lines = tuner_.TakeLog(); !lines.empty() && !log_path_.empty()) Write(lines);
  return tuner_.TakeTuning();
}

// Writes whole lines, so that the file can be read while the job runs.
void Autotune::Write(const std::string& lines) {
  if (log_.valid() && WriteAll(log_.get(), std::as_bytes(std::span(lines)))) return;
  Log(LogLevel::kWarning, 0,
      fmt::format("HORA_AUTOTUNE_LOG='{}' cannot be written: {}; tuning continues without a log",
                  log_path_, std::strerror(errno)));
  log_ = UniqueFd();
  log_path_.clear();
}

}  // namespace hora
