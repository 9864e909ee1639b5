// The reducescatter algorithms of HierarchicalBackend.
#include "hora/collectives/hierarchical/hierarchical_backend.h"
#include "hora/collectives/hierarchical/partition.h"

namespace hora {
namespace {

// Returns the part of a host's blocks that a column carries in one step.
struct ColumnParts {
  std::uint64_t step;
  std::uint64_t steps;
  int columns;

  ByteRange operator()(const HostBlocks& host, int column) const {
    return ColumnRange(StepRange(EvenSplit(host.bytes(), steps), step), column, columns);
  }
};

// Returns the local alltoall that sends each column's result to the ranks that own its blocks.
// `column_calls` are the calls of this rank's columns.
CollectiveCall MakeDistribution(CollectiveCall& call, const HostBlocks& own,
                                const ColumnParts& part_of, int self, int local_size,
                                std::span<CollectiveCall> column_calls) {
  const auto ranks = static_cast<std::size_t>(local_size);
  CollectiveCall distribute = MakeSubCall(call, OpKind::kAlltoall, local_size);
  distribute.bytes_per_rank.resize(ranks * ranks);
  std::vector<ByteStreamBuilder> inputs(ranks), outputs(ranks);
  for (int column = 0; column < part_of.columns; ++column) {
    const ByteRange part = part_of(own, column);
    const int from = column % local_size;
    for (int to = 0; to < local_size; ++to) {
      const ByteRange block = own.of(to);
      const ByteRange shared = Overlap(part, block);
      if (shared.bytes() == 0) continue;
      distribute.bytes_per_rank[static_cast<std::size_t>(from * local_size + to)] += shared.bytes();
      if (from == self) {
        ByteStream& result = column_calls[static_cast<std::size_t>(column / local_size)].outputs[0];
        inputs[static_cast<std::size_t>(to)].Add(
            result, {shared.begin - part.begin, shared.end - part.begin});
      }
      if (to == self) {
        outputs[static_cast<std::size_t>(from)].Add(
            call.outputs[0], {shared.begin - block.begin, shared.end - block.begin});
      }
    }
  }
  distribute.inputs = BuildStreams(inputs);
  distribute.outputs = BuildStreams(outputs);
  return distribute;
}

}  // namespace

// The blocks for each host are split among the columns. Column l reduces its part of them locally,
// reducescatters it across hosts, and sends the result to the local ranks that own the blocks.
Status HierarchicalBackend::Reducescatter(CollectiveCall& call) {
  const std::uint64_t total = call.total_bytes();
  const int columns = ColumnsFor(total);
  const std::vector<int> own_columns = ColumnsOf(local_, columns);
  const std::uint64_t steps =
      CeilDivide(total, ColumnChunkBytes(call) * static_cast<std::uint64_t>(columns));
  std::vector<HostBlocks> blocks;
  for (int h = 0; h < layout_.hosts(); ++h) blocks.emplace_back(layout_, h, call.bytes_per_rank);
  const HostBlocks& own = blocks[static_cast<std::size_t>(host_)];
  for (std::uint64_t step = 0; step < steps; ++step) {
    const ColumnParts part_of{step, steps, columns};
    CollectiveCall scatter = MakeSubCall(call, OpKind::kReducescatter, local_size());
    CollectiveCall blank = MakeSubCall(call, OpKind::kReducescatter, layout_.hosts());
    DistributeScaling(call, scatter, blank);
    for (int i = 0; i < local_size(); ++i) {
      ByteStreamBuilder parts;
      for (const int column : ColumnsOf(i, columns)) {
        for (const HostBlocks& host : blocks) host.Add(call.inputs, part_of(host, column), parts);
      }
      scatter.inputs.push_back(parts.Take());
      scatter.bytes_per_rank.push_back(scatter.inputs.back().size());
    }
    const std::size_t sum_bytes = scatter.bytes_per_rank[static_cast<std::size_t>(local_)];
    std::size_t result_bytes = 0;
    for (const int column : own_columns) result_bytes += part_of(own, column).bytes();
    std::span<std::byte> results = EnsureCapacity(scratch_, sum_bytes + result_bytes);
    std::span<std::byte> sums = TakeFront(results, sum_bytes);
    scatter.outputs = {ByteStreamBuilder().Add(sums).Take()};
    std::vector<CollectiveCall> column_calls;
    for (const int column : own_columns) {
      CollectiveCall& across = column_calls.emplace_back(blank);
      for (const HostBlocks& host : blocks) {
        const std::uint64_t bytes = part_of(host, column).bytes();
        across.inputs.push_back(ByteStreamBuilder().Add(TakeFront(sums, bytes)).Take());
        across.bytes_per_rank.push_back(bytes);
      }
      const std::span<std::byte> result = TakeFront(results, part_of(own, column).bytes());
      across.outputs = {ByteStreamBuilder().Add(result).Take()};
    }
    CollectiveCall distribute =
        MakeDistribution(call, own, part_of, local_, local_size(), column_calls);
    Status status = inside_->Execute(scatter);
    if (status.ok()) status = RunAcross(column_calls);
    if (status.ok()) status = inside_->Execute(distribute);
    if (!status.ok()) return status;
  }
  return Status::Ok();
}

}  // namespace hora
