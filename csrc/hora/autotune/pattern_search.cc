#include "hora/autotune/pattern_search.h"

#include <algorithm>
#include <set>
#include <utility>

#include "hora/base/int_math.h"

namespace hora {
namespace {

constexpr std::size_t kStartScores = 3;
constexpr std::size_t kDuelScores = 5;
// The most pairs a candidate may lose; tolerates one outlier.
constexpr std::size_t kDuelLosses = 5;

// The parameters, in the order of PatternSearch::grid_.
constexpr std::array kTunedFields = {&Tuning::chunk_bytes, &Tuning::small_allreduce_bytes,
                                     &Tuning::fusion_threshold_bytes, &Tuning::urgent_bytes};

// Returns the powers of two from `low` to `high`, plus `start`, sorted.
std::vector<std::uint64_t> Grid(std::uint64_t low, std::uint64_t high, std::uint64_t start) {
  std::set<std::uint64_t> values = {start};
  for (std::uint64_t value = low; value <= high; value *= 2) values.insert(value);
  return {values.begin(), values.end()};
}

double Median(std::vector<double> scores) {
  const auto middle = scores.begin() + static_cast<std::ptrdiff_t>(scores.size() / 2);
  std::nth_element(scores.begin(), middle, scores.end());
  return *middle;
}

// Counts the pairs (a, b) from the two lists in which a is not greater than b.
std::size_t Losses(const std::vector<double>& first, const std::vector<double>& second) {
  std::size_t losses = 0;
  for (const double a : first) {
    for (const double b : second) losses += a > b ? 0 : 1;
  }
  return losses;
}

}  // namespace

PatternSearch::PatternSearch(const Tuning& start, std::uint64_t window_bytes,
                             std::uint64_t min_chunk_bytes, int max_samples)
    : start_(start),
      grid_{Grid(std::min(min_chunk_bytes, window_bytes), window_bytes, start.chunk_bytes),
            Grid(1 * kKiB, 64 * kKiB, start.small_allreduce_bytes),
            Grid(1 * kMiB, 256 * kMiB, start.fusion_threshold_bytes),
            Grid(4 * kKiB, 1 * kMiB, start.urgent_bytes)},
      samples_left_(max_samples),
      best_(start),
      candidate_(start),
      next_(start) {
  if (grid_[1].front() != 0) grid_[1].insert(grid_[1].begin(), 0);
  tried_.push_back(start);
}

double PatternSearch::best_score() const { return latest_.empty() ? 0 : Median(latest_); }

void PatternSearch::ReportScore(double score) {
  if (settled()) return;
  --samples_left_;
  if (next_ == best_) {
    latest_.push_back(score);
    if (latest_.size() > kDuelScores) latest_.erase(latest_.begin());
  }
  // Reserve enough samples for the final check.
  const bool spent = samples_left_ <= static_cast<int>(2 * kDuelScores);
  if (phase_ == Phase::kCheck) {
    Check(score);
  } else if (spent) {
    CheckAgainstStart();
  } else if (phase_ == Phase::kStart) {
    if (latest_.size() >= kStartScores) TryNextCandidate();
  } else if (phase_ == Phase::kScreen && score <= Median(latest_)) {
    Advance();
    TryNextCandidate();
  } else {
    phase_ = Phase::kDuel;
    Duel(score);
  }
}

void PatternSearch::TryNextCandidate() {
  best_scores_.clear();
  candidate_scores_.clear();
  if (!FindCandidate()) return CheckAgainstStart();
  tried_.push_back(candidate_);
  phase_ = Phase::kScreen;
  next_ = candidate_;
}

bool PatternSearch::FindCandidate() {
  for (; step_ > 0; --step_, failures_ = 0) {
    for (; failures_ < 2 * kParameters; Advance()) {
      candidate_ = best_;
      std::uint64_t& value = candidate_.*kTunedFields[parameter_];
      const std::vector<std::uint64_t>& grid = grid_[parameter_];
      const auto at = std::lower_bound(grid.begin(), grid.end(), value);
      const std::ptrdiff_t last = static_cast<std::ptrdiff_t>(grid.size()) - 1;
      const std::ptrdiff_t to =
          (at - grid.begin()) + direction_ * static_cast<std::ptrdiff_t>(step_);
      value = grid[static_cast<std::size_t>(std::clamp<std::ptrdiff_t>(to, 0, last))];
      if (std::ranges::find(tried_, candidate_) == tried_.end()) return true;
    }
  }
  return false;
}

void PatternSearch::Advance() {
  ++failures_;
  direction_ = -direction_;
  if (failures_ % 2 == 0) parameter_ = (parameter_ + 1) % kParameters;
}

void PatternSearch::Duel(double score) {
  (next_ == candidate_ ? candidate_scores_ : best_scores_).push_back(score);
  if (Losses(candidate_scores_, best_scores_) > kDuelLosses) {
    Advance();
    TryNextCandidate();
  } else if (best_scores_.size() == kDuelScores) {
    Accept();
  } else {
    next_ = best_scores_.size() < candidate_scores_.size() ? best_ : candidate_;
  }
}

void PatternSearch::Accept() {
  best_ = candidate_;
  latest_ = candidate_scores_;
  failures_ = 0;  // continue in the same direction
  TryNextCandidate();
}

void PatternSearch::CheckAgainstStart() {
  if (best_ == start_) return Settle(start_, latest_);
  phase_ = Phase::kCheck;
  best_scores_.clear();
  candidate_scores_.clear();
  candidate_ = start_;
  next_ = start_;
}

void PatternSearch::Check(double score) {
  (next_ == start_ ? candidate_scores_ : best_scores_).push_back(score);
  if (best_scores_.size() == kDuelScores) {
    const bool better = Losses(best_scores_, candidate_scores_) <= kDuelLosses;
    Settle(better ? best_ : start_, better ? best_scores_ : candidate_scores_);
  } else {
    next_ = best_scores_.size() < candidate_scores_.size() ? best_ : start_;
  }
}

void PatternSearch::Settle(const Tuning& tuning, Scores scores) {
  best_ = tuning;
  latest_ = std::move(scores);
  next_ = best_;
  phase_ = Phase::kSettled;
}

}  // namespace hora
