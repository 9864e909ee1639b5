#include "hora/observe/call_history.h"

#include <algorithm>
#include <optional>
#include <span>
#include <vector>

namespace hora {
namespace {

// Pauses mark steps only if they take at least a fifth of the time.
constexpr int kMaxTimePerPause = 5;

struct PausedInterval {
  TimePoint begin;
  TimePoint end;
  Duration pause;
};

struct RecentSteps {
  std::size_t first = 0;  // the index of the interval in which the oldest step begins
  Duration longest_pause{};
};

// Returns the last steps, if each pause of at least half of `pause` marks a step. A single pause,
// such as a compilation, marks none, and neither do pauses that have stopped recurring.
std::optional<RecentSteps> StepsWithPause(std::span<const PausedInterval> intervals,
                                          Duration pause) {
  RecentSteps steps;
  Duration paused{};
  TimePoint end{};
  std::size_t count = 0;
  for (std::size_t i = intervals.size(); i-- > 0 && count < CallHistory::kRecentSteps;) {
    if (2 * intervals[i].pause < pause) continue;
    if (count++ == 0) end = intervals[i].end;
    // A much longer pause among the steps is an exception, and must not hide a later stall.
    const Duration usual = std::min(intervals[i].pause, 2 * pause);
    paused += usual;
    steps = {.first = i, .longest_pause = std::max(steps.longest_pause, usual)};
  }
  if (count < 2) return std::nullopt;
  const TimePoint begin = intervals[steps.first].begin, last_call = intervals.back().end;
  const Duration step = (end - begin) / static_cast<Duration::rep>(count);
  const bool has_stopped = last_call - end > step * 3 / 2;
  if (has_stopped || kMaxTimePerPause * paused < last_call - begin) return std::nullopt;
  return steps;
}

// Long pauses go first, because a step may also contain many short ones.
std::optional<RecentSteps> FindSteps(std::span<const PausedInterval> intervals) {
  std::vector<Duration> pauses;
  for (const PausedInterval& each : intervals) pauses.push_back(each.pause);
  std::ranges::sort(pauses);
  for (auto pause = pauses.rbegin(); pause != pauses.rend() && pause->count() > 0; ++pause) {
    if (const auto steps = StepsWithPause(intervals, *pause)) return steps;
  }
  return std::nullopt;
}

}  // namespace

void CallHistory::Start(TimePoint now, Duration blocked, Duration waiting) {
  const MutexLock lock(mutex_);
  calls_.store(0);
  last_call_.store(now);
  interval_pause_.store(Duration::zero());
  longest_pause_ = Duration::zero();
  BeginInterval(now, blocked, waiting);
  first_ = intervals_[interval() % kIntervals].start;
  interval_end_.store(now);  // the first call ends the setup of the program
}

// A race between two groups can only misjudge a pause by the time between their calls.
bool CallHistory::Add(std::uint64_t calls, TimePoint now) {
  constexpr auto kRelaxed = std::memory_order_relaxed;
  const std::uint64_t earlier_calls = calls_.fetch_add(calls, kRelaxed);
  const Duration pause = now - last_call_.load(kRelaxed);
  if (pause < Duration::zero()) return false;
  last_call_.store(now, kRelaxed);
  // The calls before a long pause end the previous step or the setup. A period that begins with
  // them would otherwise count the calls of one more step than it lasts.
  if (pause >= kMinInterval) [[unlikely]] {
    if (mutex_.try_lock()) {
      const MutexLock lock(mutex_, std::adopt_lock);
      intervals_[interval() % kIntervals].start.calls = earlier_calls;
      if (first_.interval == interval()) first_.calls = earlier_calls;
    }
  }
  if (pause > interval_pause_.load(kRelaxed)) interval_pause_.store(pause, kRelaxed);
  return now >= interval_end_.load(kRelaxed);
}

void CallHistory::EndInterval(TimePoint now, Duration blocked, Duration waiting) {
  if (!mutex_.try_lock()) return;
  const MutexLock lock(mutex_, std::adopt_lock);
  if (now < interval_end_.load()) return;
  const Duration pause = interval_pause_.exchange(Duration::zero());
  intervals_[interval() % kIntervals].longest_pause = pause;
  BeginInterval(now, blocked, waiting);
  if (first_.calls == 0) {
    first_ = intervals_[interval() % kIntervals].start;
  } else {
    longest_pause_ = std::max(longest_pause_, pause);
  }
}

void CallHistory::BeginInterval(TimePoint now, Duration blocked, Duration waiting) {
  const std::uint64_t number = interval_.fetch_add(1) + 1;
  intervals_[number % kIntervals] = {.start = {number, now, calls_.load(), blocked, waiting}};
  interval_end_.store(now + kMinInterval);
}

CallHistory::Summary CallHistory::Read(TimePoint now) const {
  Summary summary;
  std::vector<Interval> kept;
  {
    const MutexLock lock(mutex_);
    const std::uint64_t last = interval();
    const std::uint64_t count = std::min<std::uint64_t>(last - first_.interval + 1, kIntervals);
    for (std::uint64_t i = 1; i <= count; ++i) {
      kept.push_back(intervals_[(last + i - count) % kIntervals]);
    }
    kept.back().longest_pause = interval_pause_.load();
    summary.first = first_;
    summary.calls = calls_.load();
    summary.last_call = last_call_.load();
    summary.longest_pause = std::max(longest_pause_, kept.back().longest_pause);
  }
  std::vector<PausedInterval> intervals;
  std::size_t recent = 0;
  for (std::size_t i = 0; i < kept.size(); ++i) {
    const TimePoint end = i + 1 < kept.size() ? kept[i + 1].start.time : summary.last_call;
    intervals.push_back({kept[i].start.time, end, kept[i].longest_pause});
    if (kept[i].start.time <= now - kRecentTime) recent = i;
  }
  if (const std::optional<RecentSteps> steps = FindSteps(intervals)) {
    recent = std::min(recent, steps->first);
    summary.step_pause = steps->longest_pause;
  }
  summary.recent = kept[recent].start;
  for (const Interval& each : std::span(kept).subspan(recent)) {
    summary.longest_recent_pause = std::max(summary.longest_recent_pause, each.longest_pause);
  }
  return summary;
}

}  // namespace hora
