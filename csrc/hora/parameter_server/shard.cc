#include "hora/parameter_server/shard.h"

#include <algorithm>
#include <cmath>
#include <utility>

namespace hora {

Shard::Shard(RuleState state, Clocks clocks)
    : state_(std::move(state)),
      clocks_(std::move(clocks)),
      seen_(clocks_.next.size(), state_.updates) {}

Shard::Clocks Shard::clocks() const {
  Clocks clocks = clocks_;
  if (sum_weight_ == 0) return clocks;
  for (std::uint64_t& next : clocks.next) next = std::min(next, clocks.updated);
  return clocks;
}

std::uint64_t Shard::Slowest(const WorkerSet& workers) const {
  std::uint64_t slowest = std::ranges::max(clocks_.next);
  for (std::size_t worker = 0; worker < clocks_.next.size(); ++worker) {
    if (workers.is_awaited[worker]) slowest = std::min(slowest, clocks_.next[worker]);
  }
  return slowest;
}

std::vector<std::uint32_t> Shard::Behind(const WorkerSet& workers, std::uint64_t step) const {
  std::vector<std::uint32_t> behind;
  for (std::uint32_t worker = 0; worker < clocks_.next.size(); ++worker) {
    if (workers.is_awaited[worker] && clocks_.next[worker] + workers.staleness <= step) {
      behind.push_back(worker);
    }
  }
  return behind;
}

void Shard::AddPush(const Push& push, WorkerSet& workers) {
  waiting_.push_back({push.worker, push.step});
  std::uint64_t& next = clocks_.next[push.worker];
  if (push.step < next) return;
  next = push.step + 1;
  workers.weights[push.worker] = push.weight;
  if (push.weight == 0) return;
  if (workers.staleness == 0) {
    Accumulate(push);
  } else if (!push.data.empty()) {
    Update(push.rule, ScaleOf(push, workers), push.data, state_);
  } else if (push.rule.kind != UpdateRule::Kind::kAdd) {
    Update(push.rule, ScaleOf(push, workers), std::vector<float>(state_.values.size()), state_);
  }
}

void Shard::Edit(std::uint64_t revision, std::span<const float> before,
                 std::span<const float> after) {
  if (revision <= revision_) return;
  revision_ = revision;
  for (std::size_t i = 0; i < after.size(); ++i) {
    float& value = state_.values[i];
    // A restarted server may already hold the result of an edit that the worker resends.
    if (after[i] == before[i] || after[i] == value) continue;
    const float since = value - before[i];
    value = std::isfinite(since) ? after[i] + since : after[i];
  }
}

void Shard::Accumulate(const Push& push) {
  sum_.resize(state_.values.size());
  const auto weight = static_cast<float>(push.weight);
  for (std::size_t i = 0; i < push.data.size(); ++i) sum_[i] += weight * push.data[i];
  sum_weight_ += push.weight;
  sum_rule_ = push.rule;
}

double Shard::ScaleOf(const Push& push, const WorkerSet& workers) const {
  double weights = 0;
  double count = 0;
  for (std::size_t worker = 0; worker < workers.weights.size(); ++worker) {
    if (!workers.is_awaited[worker]) continue;
    const double weight = workers.weights[worker];
    weights += weight < 0 ? push.weight : weight;
    count += 1;
  }
  const double scale = push.weight / std::max(weights, push.weight);
  const auto missed_updates = static_cast<double>(state_.updates - seen_[push.worker]);
  return workers.damps ? scale * std::min(1.0, count / (1 + missed_updates)) : scale;
}

std::vector<Shard::Waiting> Shard::TakeReady(const WorkerSet& workers) {
  const std::uint64_t slowest = Slowest(workers);
  if (sum_weight_ != 0 && slowest > clocks_.updated) {
    const auto weights = static_cast<float>(sum_weight_);
    for (float& value : sum_) value /= weights;
    Update(sum_rule_, 1, sum_, state_);
    std::fill(sum_.begin(), sum_.end(), 0.0f);
    sum_weight_ = 0;
  }
  clocks_.updated = std::max(clocks_.updated, slowest);
  const auto first_ready =
      std::partition(waiting_.begin(), waiting_.end(), [&](const Waiting& waiter) {
        return workers.staleness != kUnbounded && slowest + workers.staleness <= waiter.step;
      });
  std::vector<Waiting> ready(first_ready, waiting_.end());
  waiting_.erase(first_ready, waiting_.end());
  return ready;
}

void Shard::CancelWait(std::uint32_t worker) {
  std::erase_if(waiting_, [worker](const Waiting& waiter) { return waiter.worker == worker; });
}

}  // namespace hora
