// StallDetector: the root's record of operations that some ranks have waited on for too long.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/rank_set.h"
#include "hora/base/shared_timeout.h"
#include "hora/tensor/rank_map.h"
#include "hora/wire/control_message.h"

namespace hora {

// The timeouts of stall detection.
class StallLimits {
 public:
  StallLimits(Duration warning, SharedTimeout abort)
      : warning_(warning), abort_(std::move(abort)) {}

  // Returns the limits of an operation with its own `timeout`, or these limits if that is zero.
  StallLimits For(Duration timeout) const;

  Duration warning() const;  // at most abort() - 2 * grace()
  Duration abort() const;
  Duration grace() const;  // time to reply to a probe: at most 250 ms

 private:
  Duration warning_;
  SharedTimeout abort_;
};

// Keeps one record ("case") per stalled name, in the stage probing, reported (a warning was sent)
// or confirming (before the abort). A case ends when its name is agreed or no rank is missing. Only
// replies to the current probe count, since an older reply may refer to a finished operation of the
// same name. The caller sends the probes and supplies the time. Not thread-safe.
class StallDetector {
 public:
  enum class Step : std::uint8_t { kNothing, kSummarize, kConfirm, kAbort };

  explicit StallDetector(StallLimits limits) : limits_(std::move(limits)) {}

  // Handles a report. If it opens a case, returns the probe to send to all ranks.
  std::optional<StallProbe> HandleReport(const StallReport& report, TimePoint now);

  void CloseCase(const std::string& name) {
    if (!cases_.empty()) cases_.erase(name);
  }
  void CloseCasesWithPrefix(std::string_view prefix) {
    std::erase_if(cases_, [prefix](const auto& each) { return each.first.starts_with(prefix); });
  }
  void Postpone(Duration delay);  // moves the times of all cases
  void Clear() { cases_.clear(); }
  std::size_t size() const { return cases_.size(); }

  TimePoint NextDeadline() const;
  std::vector<std::string> Due(TimePoint now) const;

  // Advance moves a due case to its next stage, given the ranks known to have submitted the name.
  // kNothing means that the case was closed: no rank is missing, or none has waited long enough.
  // It also means that the abort is postponed, because the waiting ranks have restarted their
  // timers.
  struct Verdict {
    Step step = Step::kNothing;
    StallProbe probe;      // kConfirm: the probe to send
    StallSummary summary;  // kSummarize, kAbort
  };
  Verdict Advance(const std::string& name, const RankSet& submitted, const RankSet& all,
                  TimePoint now);

 private:
  enum class Stage : std::uint8_t { kProbing, kReported, kConfirming };
  struct Case {
    OpKind kind = OpKind::kAllreduce;
    std::string call;
    Stage stage = Stage::kProbing;
    std::uint32_t probe = 0;
    std::uint32_t timeout_ms = 0;  // see StallReport
    RankSet answered;
    TimePoint since;                              // time of the oldest known submission
    TimePoint answered_since = TimePoint::max();  // the same, among the replies to `probe`
    TimePoint due;
  };

  StallLimits LimitsOf(const Case& stall) const;

  StallLimits limits_;
  std::uint32_t probes_ = 0;
  std::map<std::string, Case> cases_;  // ordered, so that the output is deterministic
};

// Converts a duration for a stall message: rounds it down, and clamps it to the field's range.
std::uint32_t ToWireMilliseconds(Duration duration);

// Returns the timeout of two merged stall reports: the shorter one, ignoring zeros.
std::uint32_t MergeTimeouts(std::uint32_t a_ms, std::uint32_t b_ms);

// Returns "rank 2 never submitted allreduce 'x', for which ranks 0-1 have waited 300 s. …"
std::string StallAbortText(const StallSummary& summary, std::size_t other_cases,
                           const RankMap& global_ranks, std::string_view advice);

}  // namespace hora
