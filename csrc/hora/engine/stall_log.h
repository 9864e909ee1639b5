// Log warnings about stalled operations.
#pragma once

#include <atomic>
#include <span>
#include <string>
#include <vector>

#include "hora/base/config.h"
#include "hora/engine/call_sequence.h"
#include "hora/tensor/rank_map.h"
#include "hora/wire/control_message.h"

namespace hora {

class ProcessSet;

// The group_name and group_desc of a torch.distributed group.
struct GroupLabels {
  std::string name;
  std::string desc;
  // Describes the route of its GPU tensors once the group uses PyTorch's NCCL backend.
  std::string torch_nccl_route{};
};

// A warning about a long wait, before its cause is known.
struct StallWarning {
  int rank = 0;              // the global rank that logs it
  std::string text;          // the operation, its group, and the missing ranks
  std::string advice;        // for a wait that may be normal
  std::string cause;         // equal for waits for the same ranks
  bool only_faults = false;  // warn only about a deadlock, or a rank that cannot run

  std::string Unexplained() const;  // empty if only_faults is set
};

// Returns " in group '1' (tensor_group)", or "" for labels without a name.
std::string InGroupText(const GroupLabels& labels);

// Returns the warnings that global rank `rank` logs: those for which it is the lowest waiting rank.
// Stalls with the same missing ranks share a warning, because a late rank may stall hundreds of
// operations. `calls` translates generated names into call descriptions.
std::vector<StallWarning> StallWarningsOf(int process_set, int rank, const RankMap& global_ranks,
                                          const Config& config, const GroupLabels& labels,
                                          std::span<const StallSummary> stalls,
                                          const CallSequence& calls = {});

// Returns the warning of global rank `rank` about an operation that its GPU has not finished.
StallWarning GpuStallWarning(int process_set, int rank, const Config& config,
                             const GroupLabels& labels);

// Passes the warning to StallCallbacks::on_warning, or else logs it.
void LogStall(StallWarning warning);

// The process-wide callbacks. Each may be null.
struct StallCallbacks {
  static StallCallbacks& Instance();

  // Explains and logs a stall warning. Must not block.
  std::atomic<void (*)(StallWarning)> on_warning{nullptr};
  // Sees a set before a timeout fails its pending operations.
  std::atomic<void (*)(ProcessSet&)> before_timeout{nullptr};
  // Every rank of a torch.distributed group that has timed out calls it once, including the late
  // ranks. Must not block.
  std::atomic<void (*)()> on_group_timeout{nullptr};
};

}  // namespace hora
