// The reducescatter algorithms of HierarchicalBackend.
#include <algorithm>
#include <numeric>

#include "hora/collectives/hierarchical/hierarchical_backend.h"
#include "hora/collectives/hierarchical/partition.h"
#include "hora/collectives/single_rank.h"

namespace hora {

// The blocks for each host are split among the columns. Column l reduces its part of them locally,
// reducescatters it across hosts, and sends the result to the local ranks that own the blocks.
Status HierarchicalBackend::Reducescatter(CollectiveCall& call) {
  if (NeedsExactReduction(call)) return ExactReducescatter(call);
  const std::uint64_t total =
      std::accumulate(call.bytes_per_rank.begin(), call.bytes_per_rank.end(), std::uint64_t{0});
  const std::uint64_t steps =
      CeilDivide(total, column_chunk_bytes_ * static_cast<std::uint64_t>(columns_));
  std::vector<HostBlocks> blocks;
  for (int h = 0; h < layout_.hosts(); ++h) blocks.emplace_back(layout_, h, call.bytes_per_rank);
  const HostBlocks& own = blocks[static_cast<std::size_t>(host_)];
  for (std::uint64_t step = 0; step < steps; ++step) {
    const auto part_of = [&](const HostBlocks& host, int column) {
      return ColumnRange(StepRange(EvenSplit(host.bytes(), steps), step), column, columns_);
    };
    CollectiveCall scatter = MakeSubCall(call, OpKind::kReducescatter, local_size());
    CollectiveCall across = MakeSubCall(call, OpKind::kReducescatter, layout_.hosts());
    DistributeScaling(call, scatter, across);
    for (int i = 0; i < local_size(); ++i) {
      ByteStreamBuilder parts;
      for (const HostBlocks& host : blocks) host.Add(call.inputs, part_of(host, i), parts);
      scatter.inputs.push_back(parts.Take());
      scatter.bytes_per_rank.push_back(scatter.inputs.back().size());
    }
    const std::size_t sums = scatter.bytes_per_rank[static_cast<std::size_t>(local_)];
    const ByteRange own_part = part_of(own, local_);
    const std::span<std::byte> memory =
        EnsureCapacity(scratch_, sums + static_cast<std::size_t>(own_part.bytes()));
    const std::span<std::byte> result = memory.subspan(sums);
    scatter.outputs = {ByteStreamBuilder().Add(memory.first(sums)).Take()};
    for (const HostBlocks& host : blocks) {
      const ByteRange part = part_of(host, local_);
      const std::uint64_t at = std::accumulate(across.bytes_per_rank.begin(),
                                               across.bytes_per_rank.end(), std::uint64_t{0});
      across.inputs.push_back(ByteStreamBuilder()
                                  .Add(memory.subspan(at, static_cast<std::size_t>(part.bytes())))
                                  .Take());
      across.bytes_per_rank.push_back(part.bytes());
    }
    across.outputs = {ByteStreamBuilder().Add(result).Take()};
    CollectiveCall distribute = MakeSubCall(call, OpKind::kAlltoall, local_size());
    for (int i = 0; i < local_size(); ++i) {
      for (int d = 0; d < local_size(); ++d) {
        distribute.bytes_per_rank.push_back(Overlap(part_of(own, i), own.of(d)).bytes());
      }
      const ByteRange to = Overlap(own_part, own.of(i));
      distribute.inputs.push_back(
          ByteStreamBuilder()
              .Add(result.subspan(to.bytes() == 0 ? 0 : to.begin - own_part.begin, to.bytes()))
              .Take());
      const ByteRange block = own.of(local_);
      const ByteRange from = Overlap(part_of(own, i), block);
      distribute.outputs.push_back(
          from.bytes() == 0
              ? ByteStream()
              : PartOf(call.outputs[0], {from.begin - block.begin, from.end - block.begin}));
    }
    Status status = inside_->Execute(scatter);
    if (status.ok() && has_column()) status = across_->Execute(across);
    if (status.ok()) status = inside_->Execute(distribute);
    if (!status.ok()) return status;
  }
  return Status::Ok();
}

// In each step, an alltoall sends a chunk of every block to its owner, which reduces the operands.
Status HierarchicalBackend::ExactReducescatter(CollectiveCall& call) {
  const int size = layout_.size();
  const auto self = static_cast<std::size_t>(rank_);
  const std::uint64_t longest = *std::ranges::max_element(call.bytes_per_rank);
  const std::uint64_t steps =
      CeilDivide(longest * static_cast<std::uint64_t>(size), column_chunk_bytes_);
  const ReduceSpec spec = SpecOf(call);
  for (std::uint64_t step = 0; step < steps; ++step) {
    const auto range_of = [&](std::size_t r) {
      return StepRange(EvenSplit(call.bytes_per_rank[r], steps), step);
    };
    const ByteRange own = range_of(self);
    const auto bytes = static_cast<std::size_t>(own.bytes());
    std::byte* const operands =
        EnsureCapacity(operands_, bytes * static_cast<std::size_t>(size)).data();
    CollectiveCall alltoall = MakeSubCall(call, OpKind::kAlltoall, size);
    std::vector<const std::byte*> sources;
    for (std::size_t r = 0; r < static_cast<std::size_t>(size); ++r) {
      for (std::size_t d = 0; d < static_cast<std::size_t>(size); ++d) {
        alltoall.bytes_per_rank.push_back(range_of(d).bytes());
      }
      alltoall.inputs.push_back(PartOf(call.inputs[r], range_of(r)));
      alltoall.outputs.push_back(ByteStreamBuilder().Add({operands + r * bytes, bytes}).Take());
      sources.push_back(operands + r * bytes);
    }
    if (Status status = Alltoall(alltoall); !status.ok()) return status;
    if (bytes == 0) continue;
    Reduce(spec, sources, {&operands, 1}, bytes / SizeOf(spec.dtype));
    call.outputs[0].Scatter(own.begin, {operands, bytes});
  }
  return Status::Ok();
}

}  // namespace hora
