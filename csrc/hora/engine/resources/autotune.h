// Runs the autotuner on the timings of the global process set and writes its log.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "hora/autotune/tuner.h"
#include "hora/base/clock.h"
#include "hora/base/config.h"
#include "hora/base/unique_fd.h"
#include "hora/wire/tunables.h"

namespace hora {

// Owns the tuner and the HORA_AUTOTUNE_LOG file, if set. Used only by rank 0, under the progress
// lock. If the log cannot be written, tuning continues after one warning.
class Autotune {
 public:
  // `ranks` is the number of the job's ranks on this host.
  Autotune(const Config& config, const Tunables& tunables, int ranks);

  // Records that the operations of one agreement, `bytes` in total, ran from `began` to `ended`.
  // Returns the new tuning if it changed.
  std::optional<Tuning> Step(std::uint64_t bytes, TimePoint began, TimePoint ended);

 private:
  void Write(const std::string& lines);

  Tuner tuner_;
  std::string log_path_;
  UniqueFd log_;
};

}  // namespace hora
