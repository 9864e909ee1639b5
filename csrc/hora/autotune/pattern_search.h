// The autotuner's search algorithm: proposes tunings to measure and tracks the best one.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "hora/wire/tunables.h"

namespace hora {

// Hooke and Jeeves' pattern search (J. ACM 8, 1961) on a grid of powers of two. It varies one
// parameter at a time, first by factors of four and then of two, and keeps a direction that helped.
//
// Scores are noisy, so a candidate must pass two tests. First, its score must beat the median of
// the best tuning's recent scores. Second, it must win a direct comparison, called a duel: both
// tunings are measured five times, alternating to cancel drift, and the candidate must have the
// better score in 20 of the 25 pairs. This is a Mann-Whitney test (Ann. Math. Stat. 18, 1947) that
// passes by chance 1 time in 13. It needs no noise estimate and tolerates one outlier. Finally, the
// initial tuning is kept unless the best tuning beats it in another duel.
//
// Performs no I/O. Not thread-safe.
class PatternSearch {
 public:
  enum class Phase : std::uint8_t { kStart, kScreen, kDuel, kCheck, kSettled };

  // Uses at most `max_samples` scores. Tries chunk sizes from `min_chunk_bytes` to `window_bytes`.
  // If `start` is outside that range, it is kept only if no other tuning is better.
  PatternSearch(const Tuning& start, std::uint64_t window_bytes, std::uint64_t min_chunk_bytes,
                int max_samples);

  const Tuning& next() const { return next_; }  // the tuning to measure; best() once settled
  Phase phase() const { return phase_; }        // purpose of the next measurement
  bool settled() const { return phase_ == Phase::kSettled; }
  const Tuning& best() const { return best_; }
  double best_score() const;  // median of the best tuning's recent scores; 0 if there is none

  void ReportScore(double score);  // the score of next()

 private:
  static constexpr std::size_t kParameters = 4;
  using Scores = std::vector<double>;

  void TryNextCandidate();
  bool FindCandidate();
  void Advance();  // moves to the next direction, parameter or step size
  void Duel(double score);
  void Accept();
  void CheckAgainstStart();
  void Check(double score);
  void Settle(const Tuning& tuning, Scores scores);

  const Tuning start_;
  std::array<std::vector<std::uint64_t>, kParameters> grid_;
  int samples_left_;

  Phase phase_ = Phase::kStart;
  Tuning best_;
  Tuning candidate_;  // equals start_ during the final check
  Tuning next_;
  std::vector<Tuning> tried_;

  Scores latest_;       // recent scores of the best tuning, from any phase
  Scores best_scores_;  // the best tuning's scores in the current duel or final check
  Scores candidate_scores_;

  std::size_t parameter_ = 0;
  int direction_ = 1;
  std::size_t step_ = 2;      // step size in grid points
  std::size_t failures_ = 0;  // consecutive failed directions at this step size
};

}  // namespace hora
