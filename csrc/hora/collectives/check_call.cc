#include "hora/collectives/check_call.h"

#include <cstddef>
#include <cstdint>

#include "hora/base/check.h"

namespace hora {
namespace {

void CheckOneToOne(const CollectiveCall& call, bool has_input) {
  Check(call.bytes_per_rank.size() == 1 && call.outputs.size() == 1,
        "the call has one size and one output stream");
  const std::uint64_t total = call.bytes_per_rank[0];
  Check(call.outputs[0].size() == total, "the output has the agreed size");
  Check(!has_input || (call.inputs.size() == 1 && call.inputs[0].size() == total),
        "the input has the agreed size");
}

void CheckReduction(const CollectiveCall& call) {
  Check(call.divisor >= 1, "the divisor is positive");
  Check(call.params.reduce_op != ReduceOp::kAdasum, "Adasum runs through RunAdasum");
  if (!call.absent.empty()) {
    Check(call.params.kind == OpKind::kAllreduce, "only an allreduce has absent ranks");
    Check(call.absent.count() < call.size, "at least one rank contributes an operand");
  }
  if (!call.residuals.empty()) {
    Check(
        call.residuals.size() / sizeof(float) * SizeOf(call.params.dtype) == call.bytes_per_rank[0],
        "there is one residual per element");
  }
  for (const std::uint64_t bytes : call.bytes_per_rank) {
    Check(bytes % SizeOf(call.params.dtype) == 0, "sizes are multiples of the element size");
  }
}

void CheckAllgather(const CollectiveCall& call, std::size_t self) {
  const auto size = static_cast<std::size_t>(call.size);
  Check(call.bytes_per_rank.size() == size, "an allgather has one size per rank");
  Check(call.inputs.size() == 1 && call.outputs.size() == size,
        "an allgather has one input and one output stream per rank");
  Check(call.inputs[0].size() == call.bytes_per_rank[self], "the input has the agreed size");
  for (std::size_t rank = 0; rank < size; ++rank) {
    Check(call.outputs[rank].size() == call.bytes_per_rank[rank], "outputs have the agreed sizes");
  }
}

void CheckReducescatter(const CollectiveCall& call, std::size_t self) {
  const auto size = static_cast<std::size_t>(call.size);
  Check(call.bytes_per_rank.size() == size, "a reducescatter has one size per rank");
  Check(call.inputs.size() == size && call.outputs.size() == 1,
        "a reducescatter has one input stream per rank and one output");
  Check(call.outputs[0].size() == call.bytes_per_rank[self], "the output has the agreed size");
  for (std::size_t rank = 0; rank < size; ++rank) {
    Check(call.inputs[rank].size() == call.bytes_per_rank[rank], "inputs have the agreed sizes");
  }
}

void CheckAlltoall(const CollectiveCall& call, std::size_t self) {
  const auto size = static_cast<std::size_t>(call.size);
  Check(call.bytes_per_rank.size() == size * size, "an alltoall has one size per pair of ranks");
  Check(call.inputs.size() == size && call.outputs.size() == size,
        "an alltoall has one input and one output stream per rank");
  for (std::size_t rank = 0; rank < size; ++rank) {
    Check(call.inputs[rank].size() == call.bytes_per_rank[self * size + rank],
          "inputs have the agreed sizes");
    Check(call.outputs[rank].size() == call.bytes_per_rank[rank * size + self],
          "outputs have the agreed sizes");
  }
}

}  // namespace

void CheckCall(const CollectiveCall& call, int self, int size) {
  Check(call.size == size, "the call's size equals the group size");
  const int root = call.params.root_rank;
  switch (call.params.kind) {
    case OpKind::kAllreduce:
      CheckOneToOne(call, call.absent.empty() || !call.absent.Contains(self));
      return CheckReduction(call);
    case OpKind::kReducescatter:
      CheckReducescatter(call, static_cast<std::size_t>(self));
      return CheckReduction(call);
    case OpKind::kBroadcast:
      Check(root >= 0 && root < call.size, "the root rank is in range");
      return CheckOneToOne(call, root == self);
    case OpKind::kAllgather:
      return CheckAllgather(call, static_cast<std::size_t>(self));
    case OpKind::kAlltoall:
      return CheckAlltoall(call, static_cast<std::size_t>(self));
    case OpKind::kBarrier:
    case OpKind::kJoin:
      return;
  }
}

bool SupportedOnCpu(const OpParams& params) {
  if (params.device.type != DeviceType::kCpu) return false;
  return !TraitsOf(params.kind).reduces || IsReducible(params.dtype, params.reduce_op);
}

}  // namespace hora
