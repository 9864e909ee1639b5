// One message of every kind, with non-default values in every field.
#pragma once

#include <map>
#include <string>

#include "hora/wire/control_message.h"

namespace hora {

inline OpParams SampleParams() {
  return {.kind = OpKind::kBroadcast,
          .dtype = DType::kBFloat16,
          .reduce_op = ReduceOp::kMax,
          .root_rank = 3,
          .priority = -2,
          .prescale = 0.5,
          .postscale = 2.0,
          .device = {DeviceType::kCuda, 1},
          .shape = {2, 3}};
}

inline OpParams SampleGatherParams() {
  return {.kind = OpKind::kAllgather, .dtype = DType::kInt64, .shape = {0, 7}};
}

inline OpParams SampleGroupParams() {
  return {.kind = OpKind::kReducescatter,
          .reduce_op = ReduceOp::kAverage,
          .shape = {5},
          .rest = {{DType::kBFloat16, {4, 2}}, {DType::kFloat32, {}}}};
}

inline std::map<std::string, ControlMessage> SampleMessages() {
  return {
      {"one_bit", Readiness{.agreements_seen = 9, .cached = RankSet::Of(0)}},
      {"readiness",
       Readiness{
           .agreements_seen = 7,
           .cached = RankSet::Of({0, 5, 160}),
           .requests = {{.name = "bias",
                         .variants = {{.params = SampleParams(), .ranks = RankSet::Of({1, 70})},
                                      {.params = SampleGatherParams(),
                                       .ranks = RankSet::Of({2, 3}),
                                       .first_dims = {{2, 10}, {3, 0}}}}},
                        {.name = "group",
                         .variants = {{.params = SampleGroupParams(), .ranks = RankSet::Of(4)}}}}}},
      {"agreement",
       Agreement{.sequence = 12,
                 .cached = RankSet::Of(63),
                 .responses =
                     {{.name = "x", .params = SampleGatherParams(), .first_dims = {4, 0, 9}},
                      {.name = "y",
                       .params = SampleParams(),
                       .error = Status(StatusCode::kMismatch, "ranks disagree")},
                      {.name = "g", .params = SampleGroupParams(), .absent = RankSet::Of({1, 65})}},
                 .tuning = Tuning{.fusion_threshold_bytes = 1u << 26,
                                  .chunk_bytes = 1u << 18,
                                  .small_allreduce_bytes = 16384,
                                  .urgent_bytes = 32768}}},
      {"stall_report", StallReport{.name = "w",
                                   .kind = OpKind::kBarrier,
                                   .ranks = RankSet::Of({1, 2}),
                                   .waited_ms = 10001,
                                   .probe = 4}},
      {"stall_probe", StallProbe{.name = "w", .probe = 4}},
      {"stall_summary", StallSummary{.name = "w",
                                     .kind = OpKind::kBroadcast,
                                     .submitted = RankSet::Of({0, 1}),
                                     .missing = RankSet::Of(2),
                                     .waited_ms = 10250}},
      {"leave", Leave{.rank = 5}},
      {"joined", Joined{.rank = 6}},
      {"abort", Abort{.origin = 2, .status = Status(StatusCode::kResource, "no memory")}},
  };
}

}  // namespace hora
