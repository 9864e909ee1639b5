// The negotiator's stall detection: timers, reports and probes. The root uses a StallDetector.
#include <algorithm>
#include <cstdint>
#include <utility>

#include "hora/base/format.h"
#include "hora/negotiation/error_format.h"
#include "hora/negotiation/negotiator.h"

namespace hora {

void Negotiator::On(int child, StallReport report, TimePoint now) {
  RankSet outside = report.ranks;
  outside.Remove(contributors_[static_cast<std::size_t>(ContributorOf(child))].ToSet());
  if (!outside.empty()) {
    return FailOnViolation(
        child, Error(StatusCode::kInternal, "stall report for {} and {}, outside its subtree",
                     Quoted(report.name), RanksText(outside, global_ranks_)));
  }
  HandleStallReport(std::move(report), now);
}

void Negotiator::On(int, StallProbe probe, TimePoint now) {
  root_replied_at_ = now;
  Broadcast(probe, true);
  const auto* own = pending_.Find(probe.name, cache_.Find(probe.name));
  if (own != nullptr) ReportStall(*own, probe.probe, now);
}

void Negotiator::On(int, StallSummary summary, TimePoint now) {
  root_replied_at_ = now;
  Broadcast(summary, true);
  actions_.stalled.push_back(std::move(summary));
}

// The calls of a torch.distributed group run in order, so the timer of a call starts when the
// previous call is agreed. Otherwise a rank that runs ahead would add up the delays of its peers.
void Negotiator::RenewCalls(std::span<const ReadyOp> agreed) {
  if (pending_.size() == 0 && stalls_.size() == 0) return;
  const auto is_call = [](const ReadyOp& each) { return each->name.starts_with(kCallNamePrefix); };
  if (std::ranges::none_of(agreed, is_call)) return;
  pending_.RenewWithPrefix(kCallNamePrefix, now_);
  stalls_.CloseCasesWithPrefix(kCallNamePrefix);
}

void Negotiator::SkipTimeUntil(TimePoint now) {
  const Duration skipped = now - std::exchange(now_, now);
  pending_.Postpone(skipped);
  stalls_.Postpone(skipped);
  for (TimePoint* const time : {&next_reminder_, &last_tick_, &root_replied_at_}) {
    if (*time != TimePoint::min() && *time != TimePoint::max()) *time += skipped;
  }
}

// The root learns of the new start from the replies to its next probe.
void Negotiator::RestartCallTimers(const std::function<TimePoint(TimePoint)>& start_of) {
  const auto* oldest = pending_.oldest();
  if (oldest != nullptr) pending_.RenewWithPrefix(kCallNamePrefix, start_of(oldest->since));
}

TimePoint Negotiator::StallStartOf(const PendingSubmissions::Record& record, TimePoint now) const {
  if (!earliest_stall_start_) return record.since;
  return std::max(record.since, std::min(earliest_stall_start_(record.entry), now));
}

void Negotiator::Tick(TimePoint now) {
  if (failed() || closed()) return;
  now_ = now;
  // A timer that starts later is corrected here, which is before it can have any effect.
  pending_.Delay([&](const auto& record) { return StallStartOf(record, now); });
  const auto* first = FirstToTimeOut();
  if (first != nullptr && !is_root() && RootAbortDeadline(*first) <= now) {
    const double seconds = Seconds(now - first->since);
    return Fail(
        Error(StatusCode::kStalled,
              "rank {} has waited {:.3g} s for {}, and rank {}, which coordinates the group, does "
              "not respond and may hang. Check its output; if ranks may be this late, {}.",
              ToGlobalRank(position_.rank, global_ranks_), seconds,
              OpText(first->kind, first->name, first->call), ToGlobalRank(0, global_ranks_),
              stall_advice_));
  }
  if (first != nullptr && OwnReportTime(*first) <= now) ReportStall(*first, 0, now);
  last_tick_ = now;
  if (next_reminder_ <= now) {
    for (const auto& record : pending_.records()) {
      if (&record == pending_.oldest_unreported()) break;
      ReportStall(record, 0, now);
    }
    next_reminder_ = now + limits_.warning();
  }
  while (const auto* record = pending_.oldest_unreported()) {
    if (record->since + limits_.warning() > now) break;
    ReportStall(*record, 0, now);
    pending_.MarkReported();
    next_reminder_ = now + limits_.warning();
  }
  if (RootReplyDeadline() <= now) WarnRootUnresponsive(now);
  AdvanceStalls(now);
}

const PendingSubmissions::Record* Negotiator::FirstToTimeOut() const {
  if (!pending_.has_timeouts()) return pending_.oldest();
  const auto deadline = [this](const auto& record) { return RootAbortDeadline(record); };
  return &*std::ranges::min_element(pending_.records(), {}, deadline);
}

// Returns the time by which the root must abort the group if the operation is still pending.
TimePoint Negotiator::RootAbortDeadline(const PendingSubmissions::Record& record) const {
  if (record.timeout == Duration::zero()) return record.since + limits_.abort() + limits_.grace();
  const StallLimits limits = limits_.For(record.timeout);
  return record.since + limits.abort() + limits.grace();
}

// Returns the time of the next extra stall report for an operation with its own timeout. The
// regular reports may come too late for that timeout.
TimePoint Negotiator::OwnReportTime(const PendingSubmissions::Record& record) const {
  if (record.timeout == Duration::zero()) return TimePoint::max();
  const Duration interval =
      std::max<Duration>(limits_.For(record.timeout).warning(), std::chrono::milliseconds(1));
  const Duration waited = std::max(last_tick_, record.since) - record.since;
  return record.since + (waited / interval + 1) * interval;
}

// Returns when the root's reply to a stall report is overdue. The root always replies, unless it or
// a rank on the path to it has stopped.
TimePoint Negotiator::RootReplyDeadline() const {
  const auto* oldest = pending_.oldest();
  const bool waits = !is_root() && oldest != nullptr && root_replied_at_ < oldest->since;
  return waits ? oldest->since + limits_.warning() + 4 * limits_.grace() : TimePoint::max();
}

void Negotiator::WarnRootUnresponsive(TimePoint now) {
  const auto* oldest = pending_.oldest();
  actions_.stalled.push_back({.name = oldest->name,
                              .kind = oldest->kind,
                              .submitted = RankSet::Of(position_.rank),
                              .missing = RankSet::Of({0, position_.parent}),
                              .waited_ms = ToWireMilliseconds(now - oldest->since),
                              .call = oldest->call});
  root_replied_at_ = now;  // warn only once
}

TimePoint Negotiator::NextDeadline() const {
  if (failed() || closed()) return TimePoint::max();
  TimePoint next = is_root() ? stalls_.NextDeadline() : RootReplyDeadline();
  const auto* oldest = pending_.oldest();
  if (oldest == nullptr) return next;
  const auto* unreported = pending_.oldest_unreported();
  if (unreported != nullptr) next = std::min(next, unreported->since + limits_.warning());
  if (unreported != oldest) next = std::min(next, next_reminder_);
  const PendingSubmissions::Record& first = *FirstToTimeOut();
  if (!is_root()) next = std::min(next, RootAbortDeadline(first));
  return std::min(next, OwnReportTime(first));
}

void Negotiator::ReportStall(const PendingSubmissions::Record& record, std::uint32_t probe,
                             TimePoint now) {
  const auto timeout = std::chrono::ceil<std::chrono::milliseconds>(record.timeout);
  HandleStallReport({.name = record.name,
                     .kind = record.kind,
                     .ranks = RankSet::Of(position_.rank),
                     .waited_ms = ToWireMilliseconds(now - StallStartOf(record, now)),
                     .probe = probe,
                     .timeout_ms = ToWireMilliseconds(timeout),
                     .call = record.call},
                    now);
}

void Negotiator::HandleStallReport(StallReport report, TimePoint now) {
  if (is_root()) {
    if (const auto probe = stalls_.HandleReport(report, now)) On(position_.rank, *probe, now);
    return;
  }
  // The ranks of a subtree report at about the same time. Merge their reports until the next Take.
  const auto same = std::find_if(stall_reports_.begin(), stall_reports_.end(), [&](const auto& r) {
    return r.name == report.name && r.probe == report.probe;
  });
  if (same == stall_reports_.end()) return stall_reports_.push_back(std::move(report));
  same->ranks.Add(report.ranks);
  same->timeout_ms = MergeTimeouts(same->timeout_ms, report.timeout_ms);
  same->waited_ms = std::max(same->waited_ms, report.waited_ms);
}

void Negotiator::AdvanceStalls(TimePoint now) {
  if (stalls_.size() == 0) return;
  RankSet active_ranks = RankSet::AllOf(position_.size);
  active_ranks.Remove(table_.joined());  // a rank that has joined is never missing
  for (const std::string& name : stalls_.Due(now)) {
    RankSet submitted = table_.SubmittedRanks(name, cache_.Find(name));
    if (name == kJoinName) submitted.Add(table_.joined());
    auto [step, probe, summary] = stalls_.Advance(name, submitted, active_ranks, now);
    switch (step) {
      case StallDetector::Step::kNothing:
        break;
      case StallDetector::Step::kSummarize:
        On(position_.rank, std::move(summary), now);
        break;
      case StallDetector::Step::kConfirm:
        On(position_.rank, std::move(probe), now);
        break;
      case StallDetector::Step::kAbort:
        return Fail(
            Status(StatusCode::kStalled,
                   StallAbortText(summary, stalls_.size() - 1, global_ranks_, stall_advice_),
                   ErrorReason::kNeverSubmitted, global_ranks_.Of(summary.missing)));
    }
  }
}

}  // namespace hora
