#include "hora/collectives/single_rank.h"

#include <cstddef>

#include "hora/collectives/byte_stream_ops.h"

namespace hora {

ReduceSpec SpecOf(const CollectiveCall& call) {
  return {.dtype = call.params.dtype,
          .op = call.params.reduce_op,
          .prescale = call.params.prescale,
          .postscale = call.params.postscale,
          .divisor = call.divisor};
}

void RunSingleRank(CollectiveCall& call) {
  // Reducing a single operand scales or copies it.
  const auto reduce = [spec = SpecOf(call)](const std::byte* from, std::byte* to,
                                            std::size_t bytes) {
    Reduce(spec, {&from, 1}, {&to, 1}, bytes / SizeOf(spec.dtype));
  };
  switch (call.params.kind) {
    case OpKind::kAllreduce:
    case OpKind::kReducescatter:
      return ForEachSegmentPair(call.inputs[0], call.outputs[0], 0, call.inputs[0].size(), reduce);
    case OpKind::kAllgather:
    case OpKind::kAlltoall:
    case OpKind::kBroadcast:
      return CopySegments(call.inputs[0], call.outputs[0], 0, call.outputs[0].size());
    case OpKind::kBarrier:
    case OpKind::kJoin:
      return;
  }
}

}  // namespace hora
