#include "hora/negotiation/stall_detector.h"

#include <algorithm>

#include "hora/base/format.h"
#include "hora/negotiation/error_format.h"

namespace hora {
namespace {

constexpr std::size_t kMaxCases = 4096;  // further stalls are reported again later
constexpr Duration kLongest = std::chrono::hours(24 * 365 * 10);  // prevents overflow

}  // namespace

StallLimits StallLimits::For(Duration timeout) const {
  return timeout == Duration::zero() ? *this : StallLimits(warning_, timeout);
}

// Leaves time for the root's two probes between the first report and the abort. Otherwise a waiting
// rank would time out first and report the root as unresponsive.
Duration StallLimits::warning() const { return std::min(warning_, abort() - 2 * grace()); }
Duration StallLimits::abort() const { return std::min<Duration>(abort_, kLongest); }
Duration StallLimits::grace() const {
  return std::min<Duration>(std::min(warning_, abort()) / 4, std::chrono::milliseconds(250));
}

std::uint32_t ToWireMilliseconds(Duration duration) {
  const std::int64_t ms = duration / std::chrono::milliseconds(1);
  return static_cast<std::uint32_t>(std::clamp<std::int64_t>(ms, 0, UINT32_MAX));
}

std::uint32_t MergeTimeouts(std::uint32_t a_ms, std::uint32_t b_ms) {
  return a_ms == 0 || b_ms == 0 ? std::max(a_ms, b_ms) : std::min(a_ms, b_ms);
}

StallLimits StallDetector::LimitsOf(const Case& stall) const {
  return limits_.For(std::chrono::milliseconds(stall.timeout_ms));
}

std::optional<StallProbe> StallDetector::HandleReport(const StallReport& report, TimePoint now) {
  const auto known = cases_.find(report.name);
  if (known == cases_.end()) {
    // Ignore a probe reply that arrives after the record of its stall has been closed.
    if (report.probe != 0 || cases_.size() == kMaxCases) return std::nullopt;
    Case& stall = cases_[report.name] = {.kind = report.kind,
                                         .call = report.call,
                                         .probe = ++probes_,
                                         .timeout_ms = report.timeout_ms,
                                         .since = now};
    stall.due = now + LimitsOf(stall).grace();
    return StallProbe{report.name, probes_};
  }
  Case& stall = known->second;
  if (report.probe == stall.probe) {
    stall.answered.Add(report.ranks);
    const TimePoint since = now - std::chrono::milliseconds(report.waited_ms);
    stall.answered_since = std::min(stall.answered_since, since);
    stall.since = std::min(stall.since, since);
  }
  if (const auto merged = MergeTimeouts(stall.timeout_ms, report.timeout_ms);
      merged != std::exchange(stall.timeout_ms, merged) && stall.stage == Stage::kReported) {
    const StallLimits limits = LimitsOf(stall);
    stall.due = std::max(now, stall.since + limits.abort() - limits.grace());
  }
  return std::nullopt;
}

void StallDetector::Postpone(Duration delay) {
  for (auto& [name, stall] : cases_) {
    stall.since += delay;
    stall.due += delay;
  }
}

TimePoint StallDetector::NextDeadline() const {
  TimePoint next = TimePoint::max();
  for (const auto& [name, stall] : cases_) next = std::min(next, stall.due);
  return next;
}

std::vector<std::string> StallDetector::Due(TimePoint now) const {
  std::vector<std::string> due;
  for (const auto& [name, stall] : cases_) {
    if (stall.due <= now) due.push_back(name);
  }
  return due;
}

StallDetector::Verdict StallDetector::Advance(const std::string& name, const RankSet& submitted,
                                              const RankSet& all, TimePoint now) {
  Case& stall = cases_.at(name);
  const StallLimits limits = LimitsOf(stall);
  if (stall.stage == Stage::kReported) {
    stall.stage = Stage::kConfirming;
    stall.probe = ++probes_;
    stall.answered = {};
    stall.answered_since = TimePoint::max();
    stall.due = now + limits.grace();
    return {.step = Step::kConfirm, .probe = {name, stall.probe}};
  }
  Verdict verdict{
      .step = stall.stage == Stage::kProbing ? Step::kSummarize : Step::kAbort,
      .summary = {
          .name = name, .kind = stall.kind, .submitted = stall.answered, .call = stall.call}};
  verdict.summary.waited_ms = ToWireMilliseconds(now - stall.since);
  verdict.summary.submitted.Add(submitted);
  verdict.summary.missing = all;
  verdict.summary.missing.Remove(verdict.summary.submitted);
  if (verdict.summary.missing.empty() || now - stall.since < limits.warning()) {
    cases_.erase(name);
    return {};
  }
  if (stall.stage == Stage::kConfirming && !stall.answered.empty() &&
      stall.answered_since > stall.since + limits.grace()) {
    stall.since = stall.answered_since;
    verdict = {};
  }
  stall.stage = Stage::kReported;
  stall.due = std::max(now, stall.since + limits.abort() - limits.grace());
  return verdict;
}

std::string StallAbortText(const StallSummary& summary, std::size_t other_cases,
                           const RankMap& global_ranks, std::string_view advice) {
  std::string text = fmt::format(
      "{} never submitted {}, for which {} {} waited {:.3g} s",
      RanksText(summary.missing, global_ranks), OpText(summary.kind, summary.name, summary.call),
      RanksText(summary.submitted, global_ranks), summary.submitted.count() == 1 ? "has" : "have",
      summary.waited_ms / 1000.0);
  if (other_cases > 0) {
    text += fmt::format(" ({} more {} as well)", other_cases,
                        other_cases == 1 ? "operation waits" : "operations wait");
  }
  return fmt::format(
      "{}. Let every rank submit the same operations; if a rank may be this late, {}.", text,
      advice);
}

}  // namespace hora
