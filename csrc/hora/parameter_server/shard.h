// One shard of a parameter on a server: its values and each worker's progress.
#pragma once

#include <cstdint>
#include <limits>
#include <span>
#include <vector>

#include "hora/parameter_server/update_rule.h"

namespace hora {

// The staleness at which workers never wait for each other.
inline constexpr std::uint32_t kUnbounded = std::numeric_limits<std::uint32_t>::max();

// The per-worker state that is shared by all shards of a group.
struct WorkerSet {
  WorkerSet(std::uint32_t count, std::uint32_t steps, bool damps_late_pushes)
      : staleness(steps), damps(damps_late_pushes), is_awaited(count, true), weights(count, -1) {}

  std::uint32_t staleness;       // how many steps a worker may be ahead of the slowest
  bool damps;                    // stale pushes are scaled down
  std::vector<bool> is_awaited;  // false if the worker has disconnected or paused
  std::vector<double> weights;   // weight of each worker's last push; negative before the first
};

// One worker's gradient or delta for one step.
struct Push {
  std::uint32_t worker = 0;
  std::uint64_t step = 0;
  double weight = 1;  // weight in the average; 0 if the worker had no data
  UpdateRule rule;
  std::span<const float> data;  // the size of the shard, or empty for zeros
};

// Steps count from 0, and a worker's clock is the number of its next step. A repeated push is
// applied only once. With staleness 0, the weighted mean of all pushes of a step forms one update.
// Otherwise each push is an update, scaled by its fraction of the total weight and, with damping,
// by min(1, N / (1 + τ)), where N is the number of workers and τ is the number of updates since the
// worker last received the values. Not thread-safe.
class Shard {
 public:
  struct Clocks {
    std::vector<std::uint64_t> next;  // by worker
    std::uint64_t updated = 0;        // staleness 0: all steps before this one are applied
  };
  struct Waiting {
    std::uint32_t worker;
    std::uint64_t step;  // the pushed step whose result the worker waits for
  };

  Shard(RuleState state, Clocks clocks);

  const RuleState& state() const { return state_; }
  // Returns the clocks for a snapshot. They exclude unapplied pushes, which the workers resend.
  Clocks clocks() const;
  std::uint64_t Slowest(const WorkerSet& workers) const;
  // Returns the workers that delay the reply to a push of `step`.
  std::vector<std::uint32_t> Behind(const WorkerSet& workers, std::uint64_t step) const;

  // Applies or accumulates `push`, and marks its worker as waiting.
  void AddPush(const Push& push, WorkerSet& workers);
  // Applies a change from `before` to `after`, which must both have the shard's length, and keeps
  // the updates made since `before`. Every worker reports the same change, so an edit is ignored
  // unless its `revision` exceeds all earlier ones. Revisions start at 1. Where `before` is NaN,
  // `after` overwrites.
  void Edit(std::uint64_t revision, std::span<const float> before, std::span<const float> after);
  // Removes and returns the workers that may continue. Call after a push or a change of is_awaited.
  std::vector<Waiting> TakeReady(const WorkerSet& workers);
  // Records that `worker` has received the current values.
  void MarkReceived(std::uint32_t worker) { seen_[worker] = state_.updates; }
  void CancelWait(std::uint32_t worker);  // removes the worker from the waiting list

 private:
  void Accumulate(const Push& push);
  double ScaleOf(const Push& push, const WorkerSet& workers) const;

  RuleState state_;
  Clocks clocks_;
  std::vector<std::uint64_t> seen_;  // by worker: the update count of the values it last received
  std::vector<Waiting> waiting_;
  std::vector<float> sum_;  // staleness 0: weighted sum of the pushes not yet applied
  double sum_weight_ = 0;
  UpdateRule sum_rule_;
  std::uint64_t revision_ = 0;  // the revision of the last edit
};

}  // namespace hora
