// A part of a parameter that workers share: its numbers, and how far each worker is with it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <limits>
#include <span>
#include <vector>

#include "hora/parameter_server/update_rule.h"

namespace hora {

// Of a staleness: nobody waits for anybody.
inline constexpr std::uint32_t kUnbounded = std::numeric_limits<std::uint32_t>::max();

// The workers that train together, as each of their pieces sees them.
struct WorkerSet {
  WorkerSet(std::uint32_t count, std::uint32_t steps, bool damps_late_pushes)
      : staleness(steps), damps(damps_late_pushes), is_awaited(count, true), weights(count, -1) {}

  std::uint32_t staleness;       // how many steps one may be ahead of the slowest
  bool damps;                    // what others have overtaken counts less
  std::vector<bool> is_awaited;  // false: it has gone, or has nothing to do
  std::vector<double> weights;   // of the last push; negative before the first
};

// What a worker has learnt in a step.
struct Push {
  std::uint32_t worker = 0;
  std::uint64_t step = 0;
  double weight = 1;  // in the average; 0: it had no data
  UpdateRule rule;
  std::span<const float> data;  // as many as the piece has, or none for zeros
};

// Steps count from 0. A piece's clock of a worker is the number of its next step, and each step
// counts once, whoever repeats it. With a staleness of 0 all workers' pushes of a step make one
// update, of their weighted mean; else each makes one, which counts as its share of the weights,
// times min(1, N / (1 + τ)) when τ updates came between what the worker had and its push. One
// thread; nothing blocks.
class Shard {
 public:
  struct Clocks {
    std::vector<std::uint64_t> next;  // by worker
    std::uint64_t updated = 0;        // staleness 0: up to this step
  };
  struct Waiting {
    std::uint32_t worker;
    std::uint64_t step;  // that it has pushed, and whose result it waits for
  };

  Shard(RuleState state, Clocks clocks);

  const RuleState& state() const { return state_; }
  // As though those whose pushes have yet to make an update had not pushed: they will again.
  Clocks clocks() const;
  std::uint64_t Slowest(const WorkerSet& workers) const;
  // Whom somebody who has pushed this step waits for.
  std::vector<std::uint32_t> Behind(const WorkerSet& workers, std::uint64_t step) const;

  // The worker then waits.
  void Take(const Push& push, WorkerSet& workers);
  // Those who need not wait any longer, after a push or a change of who is awaited.
  std::vector<Waiting> TakeReady(const WorkerSet& workers);
  // It has the values as they are now.
  void Answered(std::uint32_t worker) { seen_[worker] = state_.updates; }
  void Forget(std::uint32_t worker);  // it does not wait any more

 private:
  void Gather(const Push& push);
  double ShareOf(const Push& push, const WorkerSet& workers) const;

  RuleState state_;
  Clocks clocks_;
  std::vector<std::uint64_t> seen_;  // by worker: the updates in what it had last
  std::vector<Waiting> waiting_;
  std::vector<float> sum_;  // staleness 0: of weighted pushes that are not in the values yet
  double sum_weight_ = 0;
  UpdateRule sum_rule_;
};

}  // namespace hora
