// Reducescatter through a plugin library (Gloo or MPI).
#include <algorithm>

#include "hora/collectives/byte_stream_ops.h"
#include "hora/collectives/chunks.h"
#include "hora/collectives/plugin/plugin_communicator.h"
#include "hora/collectives/single_rank.h"
#include "hora/kernels/reduce/reduce.h"

namespace hora {

// Each step exchanges operands by an alltoall and reduces them in rank order with hora's kernels.
Status PluginReducescatter(PluginCommunicator& group, PluginStaging staging, CollectiveCall& call) {
  const auto size = static_cast<std::size_t>(group.size());
  const auto self = static_cast<std::size_t>(group.rank());
  const std::uint64_t sent = call.total_bytes();  // by each rank
  const std::uint64_t longest = std::ranges::max(call.bytes_per_rank);
  const std::uint64_t received = longest * size;  // the most that any rank receives
  const std::uint64_t steps = CeilDivide(std::max(sent, received), staging.chunk_bytes);
  const ReduceSpec spec = SpecOf(call);
  std::vector<EvenSplit> splits;
  for (const std::uint64_t bytes : call.bytes_per_rank) splits.emplace_back(bytes, steps);
  std::vector<std::uint64_t> sends(size);
  std::vector<const std::byte*> sources(size);
  for (std::uint64_t step = 0; step < steps; ++step) {
    std::size_t sending = 0;
    for (std::size_t rank = 0; rank < size; ++rank) {
      sends[rank] = splits[rank].BytesAt(step);
      sending += sends[rank];
    }
    const std::size_t count = sends[self];
    const std::byte* input = steps == 1 ? AdjacentDataOrNull(call.inputs) : nullptr;
    if (input == nullptr) {
      std::byte* to = EnsureCapacity(staging.first, sending).data();
      input = to;
      for (std::size_t rank = 0; rank < size; ++rank) {
        if (sends[rank] == 0) continue;
        call.inputs[rank].Gather(splits[rank].OffsetAt(step), {to, sends[rank]});
        to += sends[rank];
      }
    }
    std::byte* const operands = EnsureCapacity(staging.second, count * size).data();
    const std::vector<std::uint64_t> receives(size, count);
    if (Status status = group.Alltoall(input, sends, operands, receives); !status.ok()) {
      return status;
    }
    if (count == 0) continue;
    for (std::size_t rank = 0; rank < size; ++rank) sources[rank] = operands + rank * count;
    call.outputs[0].ForEachSegment(
        splits[self].OffsetAt(step), count, [&](std::span<std::byte> segment) {
          std::byte* const to = segment.data();
          Reduce(spec, sources, {&to, 1}, segment.size() / SizeOf(spec.dtype));
          for (const std::byte*& source : sources) source += segment.size();
        });
  }
  return Status::Ok();
}

}  // namespace hora
