// The messages of the control tree. "Up" is toward the root, and "down" is away from it.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <variant>
#include <vector>

#include "hora/base/rank_set.h"
#include "hora/base/status.h"
#include "hora/tensor/op_kind.h"
#include "hora/wire/request.h"
#include "hora/wire/response.h"
#include "hora/wire/tunables.h"

namespace hora {

// A set of response cache slots.
using SlotSet = RankSet;

// The rank that arrived last for the recent operations. Only the accounting uses it.
//
// A negotiated operation is reported when it is submitted, so the last report names the last rank.
// Direct calls are reported later and in batches. All ranks finish such a call at about the same
// time, so the last rank is the one that has spent the least time in it.
struct LastArrival {
  static constexpr std::uint32_t kUnfinished = UINT32_MAX;

  std::int32_t rank = 0;
  std::uint32_t call_us = 0;  // the rank's mean time in its direct calls; 0 for other operations

  friend bool operator==(const LastArrival&, const LastArrival&) = default;
};

// Up: all ranks of the sender's subtree have submitted these operations.
struct Readiness {
  std::uint64_t agreements_seen = 0;     // how many agreements the sender had applied
  SlotSet cached;                        // operations with a cached response
  std::vector<SubtreeRequest> requests;  // all other operations
  LastArrival last{};                    // among the ranks of the subtree

  friend bool operator==(const Readiness&, const Readiness&) = default;
};

// Down: the operations to run next. `cached` runs first, in ascending order, then `responses`.
struct Agreement {
  std::uint64_t sequence = 0;  // 1, 2, 3, …
  SlotSet cached;
  std::vector<Response> responses;
  std::optional<Tuning> tuning;  // takes effect with this agreement
  LastArrival last{};

  friend bool operator==(const Agreement&, const Agreement&) = default;
};

// Up, without batching: `ranks` have submitted `name` and are waiting for it. Sent when the wait
// exceeds the stall threshold, or in reply to a probe.
struct StallReport {
  std::string name;
  OpKind kind = OpKind::kAllreduce;
  RankSet ranks;
  std::uint32_t waited_ms = 0;   // longest wait among `ranks`
  std::uint32_t probe = 0;       // the probe that this replies to; 0: none
  std::uint32_t timeout_ms = 0;  // the shortest timeout of the operation; 0: the stall timeout
  std::string call;              // see OpParams

  friend bool operator==(const StallReport&, const StallReport&) = default;
};

// Down: every rank that has submitted `name` must reply with a StallReport.
struct StallProbe {
  std::string name;
  std::uint32_t probe = 0;  // 1, 2, 3, …

  friend bool operator==(const StallProbe&, const StallProbe&) = default;
};

// Down: the result of a stall probe, which every rank logs.
struct StallSummary {
  std::string name;
  OpKind kind = OpKind::kAllreduce;
  RankSet submitted;
  RankSet missing;
  std::uint32_t waited_ms = 0;
  std::string call;  // see OpParams

  friend bool operator==(const StallSummary&, const StallSummary&) = default;
};

// Up, without batching: `rank` has called join() because it has no more data. Later allreduces run
// without that rank until all ranks have joined and the response to the join arrives.
struct Joined {
  std::int32_t rank = 0;
  // If not empty, the rank has joined after an error. Operations without it fail with this text.
  std::string cause{};

  friend bool operator==(const Joined&, const Joined&) = default;
};

// Up to the root, then down, ordered with the agreements: `rank` has shut down, so no later
// operation can be agreed.
struct Leave {
  std::int32_t rank = 0;

  friend bool operator==(const Leave&, const Leave&) = default;
};

// Both directions: the engine of `origin` has failed. Every rank fails with the same status.
struct Abort {
  std::int32_t origin = 0;
  Status status;

  friend bool operator==(const Abort&, const Abort&) = default;
};

using ControlMessage =
    std::variant<Readiness, Agreement, StallReport, StallProbe, StallSummary, Leave, Abort, Joined>;

}  // namespace hora
