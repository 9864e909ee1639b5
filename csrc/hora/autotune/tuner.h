// The autotuner: searches for the tuning that maximizes the job's throughput.
#pragma once

#include <array>
#include <cstdint>
#include <optional>
#include <string>

#include "hora/autotune/pattern_search.h"
#include "hora/base/clock.h"
#include "hora/wire/tunables.h"

namespace hora {

struct TunerOptions {
  Tuning start;
  std::uint64_t window_bytes = 0;         // the largest chunk
  std::uint64_t min_chunk_bytes = 16384;  // the smallest chunk to try
  int warmup_samples = 3;
  int steps_per_sample = 10;
  int max_samples = 60;
};

// Aggregates the engine's steps into samples and chooses the next tuning to try. Once the search
// has settled, the tuning is fixed and Step does nothing.
//
// A sample's score is its throughput during execution, relative to the mean throughput of all steps
// in the same power-of-two size class. Raw throughput is not comparable, because large steps reach
// a higher throughput under any tuning and the mix of sizes differs between samples.
//
// Every chunk synchronizes all ranks, which is slow when they share cores. The caller bounds the
// chunk size from below, because a sample with tiny chunks would stall the job.
//
// Uses no thread, clock or file. Not thread-safe. Only the root of the global set has a tuner; new
// tunings reach the other ranks with an agreement.
class Tuner {
 public:
  explicit Tuner(TunerOptions options);

  // Records that one agreement's operations, `bytes` in total, ran from `began` to `ended`. Time
  // between steps, in which ranks load data or compute, does not affect the score.
  void Step(std::uint64_t bytes, TimePoint began, TimePoint ended);

  // Returns the new tuning if it has changed since the last call.
  std::optional<Tuning> TakeTuning();

  // Returns the CSV lines logged since the last call. The first call includes the header.
  std::string TakeLog();

  bool settled() const { return search_.settled(); }
  const Tuning& best() const { return search_.best(); }

 private:
  struct Totals {
    double bytes = 0;
    double seconds = 0;
  };
  struct Sample {
    int steps = 0;
    Totals totals;
    double expected_seconds = 0;  // mean time of steps of these sizes
  };

  void EndSample();
  void LogSample(const char* phase, double score);

  TunerOptions options_;
  PatternSearch search_;
  Tuning current_;
  bool changed_ = false;
  int warmup_left_;
  int samples_ = 0;  // number of samples logged
  int steps_to_skip_ = 0;
  Sample sample_;
  std::array<Totals, 65> by_size_;  // totals of all steps, by the bit width of their size
  std::string log_;
};

}  // namespace hora
