// Allgather, alltoall and broadcast through a plugin.
#include "hora/collectives/byte_stream_ops.h"
#include "hora/collectives/chunks.h"
#include "hora/collectives/plugin/plugin_communicator.h"

namespace hora {
namespace {

// Concatenates one step's part of each stream in `memory`.
std::byte* GatherStep(std::vector<ByteStream>& streams, const std::vector<EvenSplit>& splits,
                      std::uint64_t step, std::span<std::byte> memory) {
  std::byte* to = memory.data();
  for (std::size_t i = 0; i < streams.size(); ++i) {
    const std::uint64_t bytes = splits[i].BytesAt(step);
    if (bytes > 0) streams[i].Gather(splits[i].OffsetAt(step), {to, bytes});
    to += bytes;
  }
  return memory.data();
}

void ScatterStep(std::vector<ByteStream>& streams, const std::vector<EvenSplit>& splits,
                 std::uint64_t step, const std::byte* from) {
  for (std::size_t i = 0; i < streams.size(); ++i) {
    const std::uint64_t bytes = splits[i].BytesAt(step);
    if (bytes > 0) streams[i].Scatter(splits[i].OffsetAt(step), {from, bytes});
    from += bytes;
  }
}

// Stores the size of one step for each rank in `bytes` and returns the total.
std::uint64_t BytesOfStep(const std::vector<EvenSplit>& splits, std::uint64_t step,
                          std::vector<std::uint64_t>& bytes) {
  std::uint64_t total = 0;
  for (std::size_t i = 0; i < splits.size(); ++i) total += bytes[i] = splits[i].BytesAt(step);
  return total;
}

}  // namespace

Status PluginAllgather(PluginCommunicator& group, PluginStaging staging, CollectiveCall& call) {
  const auto self = static_cast<std::size_t>(group.rank());
  const std::uint64_t steps = CeilDivide(call.total_bytes(), staging.chunk_bytes);
  std::vector<EvenSplit> splits;
  for (const std::uint64_t bytes : call.bytes_per_rank) splits.emplace_back(bytes, steps);
  std::vector<std::uint64_t> bytes(splits.size());
  for (std::uint64_t step = 0; step < steps; ++step) {
    const std::uint64_t received = BytesOfStep(splits, step, bytes);
    const std::size_t offset = splits[self].OffsetAt(step);
    const std::byte* input = ContiguousDataOrNull(call.inputs[0], offset, bytes[self]);
    // The library does not allow the input to alias this rank's part of the output.
    const bool alias =
        input != nullptr && input == ContiguousDataOrNull(call.outputs[self], offset, bytes[self]);
    if (bytes[self] > 0 && (input == nullptr || alias)) {
      const std::span<std::byte> scratch = EnsureCapacity(staging.first, bytes[self]);
      call.inputs[0].Gather(offset, scratch);
      input = scratch.data();
    }
    std::byte* const direct = steps == 1 ? AdjacentDataOrNull(call.outputs) : nullptr;
    std::byte* const output =
        direct != nullptr ? direct : EnsureCapacity(staging.second, received).data();
    if (Status status = group.Allgather(input, output, bytes); !status.ok()) return status;
    if (direct == nullptr) ScatterStep(call.outputs, splits, step, output);
  }
  return Status::Ok();
}

Status PluginAlltoall(PluginCommunicator& group, PluginStaging staging, CollectiveCall& call) {
  const auto size = static_cast<std::size_t>(group.size());
  const auto self = static_cast<std::size_t>(group.rank());
  const auto from_to = [&](std::size_t from, std::size_t to) {
    return call.bytes_per_rank[from * size + to];
  };
  std::uint64_t max_bytes = 0;  // sent or received by any rank
  for (std::size_t rank = 0; rank < size; ++rank) {
    std::uint64_t sent = 0, received = 0;
    for (std::size_t other = 0; other < size; ++other) {
      sent += from_to(rank, other);
      received += from_to(other, rank);
    }
    max_bytes = std::max({max_bytes, sent, received});
  }
  const std::uint64_t steps = CeilDivide(max_bytes, staging.chunk_bytes);
  std::vector<EvenSplit> sends, receives;
  for (std::size_t other = 0; other < size; ++other) {
    sends.emplace_back(from_to(self, other), steps);
    receives.emplace_back(from_to(other, self), steps);
  }
  std::vector<std::uint64_t> bytes_to(size), bytes_from(size);
  for (std::uint64_t step = 0; step < steps; ++step) {
    const std::uint64_t sending = BytesOfStep(sends, step, bytes_to);
    const std::uint64_t receiving = BytesOfStep(receives, step, bytes_from);
    const std::byte* input = steps == 1 ? AdjacentDataOrNull(call.inputs) : nullptr;
    if (input == nullptr)
      input = GatherStep(call.inputs, sends, step, EnsureCapacity(staging.first, sending));
    std::byte* const direct = steps == 1 ? AdjacentDataOrNull(call.outputs) : nullptr;
    std::byte* const output =
        direct != nullptr ? direct : EnsureCapacity(staging.second, receiving).data();
    Status status = group.Alltoall(input, bytes_to, output, bytes_from);
    if (!status.ok()) return status;
    if (direct == nullptr) ScatterStep(call.outputs, receives, step, output);
  }
  return Status::Ok();
}

Status PluginBroadcast(PluginCommunicator& group, PluginStaging staging, CollectiveCall& call) {
  const bool is_root = group.rank() == call.params.root_rank;
  ByteStream& output = call.outputs[0];
  const std::uint64_t total = call.bytes_per_rank[0];
  for (std::uint64_t at = 0; at < total; at += staging.chunk_bytes) {
    const auto count =
        static_cast<std::size_t>(std::min<std::uint64_t>(total - at, staging.chunk_bytes));
    std::byte* const direct = ContiguousDataOrNull(output, at, count);
    const std::span<std::byte> buffer =
        direct != nullptr ? std::span(direct, count) : EnsureCapacity(staging.first, count);
    // The root needs no copy if its output aliases its input.
    if (is_root &&
        (direct == nullptr || ContiguousDataOrNull(call.inputs[0], at, count) != direct)) {
      call.inputs[0].Gather(at, buffer);
    }
    Status status = group.Broadcast(buffer, call.params.root_rank);
    if (!status.ok()) return status;
    if (direct == nullptr) output.Scatter(at, buffer);
  }
  return Status::Ok();
}

}  // namespace hora
