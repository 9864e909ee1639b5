#include "hora/engine/stall_log.h"

#include <algorithm>
#include <atomic>
#include <string>

#include "hora/base/config.h"
#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/negotiation/error_format.h"

namespace hora {
namespace {

constexpr std::size_t kMaxLines = 5;

std::atomic<void (*)(int)> stall_callback{nullptr};
std::atomic<void (*)()> group_timeout_callback{nullptr};

std::string Describe(int process_set, const RankMap& names, const StallSummary& stall) {
  const std::string missing = RanksText(names.Of(stall.missing));
  const std::string where = process_set == 0 ? "" : fmt::format(" in process set {}", process_set);
  return fmt::format(
      "{}{} has waited {:.1f} s: submitted by {}, missing on {}. Every rank must submit the same "
      "{}; did {} skip a step, fail, or fall behind?",
      Quoted(stall.name), where, stall.waited_ms / 1000.0, RanksText(names.Of(stall.submitted)),
      missing, stall.name.starts_with(kCallNamePrefix) ? "collectives" : "names", missing);
}

}  // namespace

void LogStalls(int process_set, int rank, const RankMap& names, const Config& config,
               std::span<const StallSummary> stalls, const CallSequence& calls) {
  for (const StallSummary& stall : stalls.first(std::min(stalls.size(), kMaxLines))) {
    Log(LogLevel::kWarning, rank, calls.Describe(Describe(process_set, names, stall)));
  }
  if (stalls.size() > kMaxLines) {
    Log(LogLevel::kWarning, rank,
        fmt::format("{} more operations are stalled", stalls.size() - kMaxLines));
  }
  if (const Duration abort = config.stall_abort; !stalls.empty() && abort < kNever) {
    Log(LogLevel::kWarning, rank,
        fmt::format(
            "the job aborts when an operation has waited {:g} s{}. If a rank runs alone for "
            "longer, for example in an evaluation, {}",
            std::chrono::duration<double>(abort).count(),
            config.group.has_own_timeout ? ", or for the timeout of its call" : "",
            config.group.has_own_timeout ? kGroupTimeoutAdvice : "set HORA_STALL_ABORT_SECONDS=0"));
  }
  const auto misses = [&](const StallSummary& one) { return names.Of(one.missing).Contains(rank); };
  if (std::ranges::none_of(stalls, misses) || !LogEnabled(LogLevel::kWarning)) return;
  if (const auto callback = stall_callback.load()) callback(rank);
}

void SetStallCallback(void (*callback)(int rank)) { stall_callback.store(callback); }

void SetGroupTimeoutCallback(void (*callback)()) { group_timeout_callback.store(callback); }

void NotifyGroupTimeout() {
  if (const auto callback = group_timeout_callback.load()) callback();
}

}  // namespace hora
