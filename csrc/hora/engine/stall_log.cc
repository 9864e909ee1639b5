#include "hora/engine/stall_log.h"

#include <algorithm>
#include <string>
#include <utility>

#include "hora/base/config.h"
#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/negotiation/error_format.h"

namespace hora {
namespace {

constexpr std::size_t kMaxLabelBytes = 80;

std::string TimeoutAdvice(const Config& config) {
  const Duration abort = config.stall_abort;
  if (abort >= kNever) return "";
  const std::string& advice = config.group.timeout_advice;
  return fmt::format("An operation fails when it has waited {:g} s{}; to wait longer, {}.",
                     Seconds(abort),
                     config.group.is_torch_group ? ", or for the timeout of its call" : "",
                     advice.empty() ? "set HORA_STALL_ABORT_SECONDS=0" : advice);
}

std::string InSetText(int process_set, const GroupLabels& labels) {
  return process_set == 0 ? InGroupText(labels) : fmt::format(" in process set {}", process_set);
}

}  // namespace

std::string StallWarning::Unexplained() const {
  if (only_faults) return "";
  return fmt::format("{}.{}{}", text, advice.empty() ? "" : " ", advice);
}

std::string InGroupText(const GroupLabels& labels) {
  if (labels.name.empty()) return "";
  const std::string name = fmt::format(" in group {}", Quoted(labels.name));
  if (labels.desc.empty() || labels.desc == "undefined") return name;  // PyTorch's default
  return fmt::format("{} ({})", name, Shortened(labels.desc, kMaxLabelBytes));
}

std::vector<StallWarning> StallWarningsOf(int process_set, int rank, const RankMap& global_ranks,
                                          const Config& config, const GroupLabels& labels,
                                          std::span<const StallSummary> stalls,
                                          const CallSequence& calls) {
  const std::string where = InSetText(process_set, labels);
  std::vector<StallWarning> warnings;
  for (const StallSummary& stall : stalls) {
    const RankSet submitted = global_ranks.Of(stall.submitted);
    if (submitted.empty() || submitted.ranks().front() != rank) continue;
    const std::string missing = RanksText(global_ranks.Of(stall.missing));
    if (std::ranges::count(warnings, missing, &StallWarning::cause) != 0) continue;
    warnings.push_back(
        {.rank = rank,
         .text = fmt::format("{}{} has waited {:.1f} s: submitted by {}, missing on {}",
                             calls.Describe(Quoted(stall.name)), where, stall.waited_ms / 1000.0,
                             RanksText(submitted), missing),
         .advice = TimeoutAdvice(config),
         .cause = missing});
  }
  return warnings;
}

StallWarning GpuStallWarning(int process_set, int rank, const Config& config,
                             const GroupLabels& labels) {
  return {.rank = rank,
          .text = fmt::format("an operation on the GPU{} has waited {:.1f} s for a rank that has "
                              "stopped, or for earlier kernels on one of the GPUs",
                              InSetText(process_set, labels), Seconds(config.stall_warning)),
          .advice = TimeoutAdvice(config),
          .cause = "the GPUs"};
}

void LogStall(StallWarning warning) {
  if (!LogEnabled(LogLevel::kWarning)) return;
  const auto callback = StallCallbacks::Instance().on_warning.load();
  if (callback != nullptr) return callback(std::move(warning));
  if (!warning.only_faults) Log(LogLevel::kWarning, warning.rank, warning.Unexplained());
}

StallCallbacks& StallCallbacks::Instance() {
  static constinit StallCallbacks callbacks;
  return callbacks;
}

}  // namespace hora
