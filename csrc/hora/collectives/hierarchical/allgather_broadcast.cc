// The allgather and broadcast of HierarchicalBackend.
#include "hora/collectives/hierarchical/hierarchical_backend.h"
#include "hora/collectives/hierarchical/partition.h"

namespace hora {
namespace {

// Runs an in-place allgather as one broadcast from each rank.
Status BroadcastEachBlock(CollectiveBackend& backend, const CollectiveCall& gather) {
  for (int root = 0; root < gather.size; ++root) {
    const ByteStream& block = gather.outputs[static_cast<std::size_t>(root)];
    CollectiveCall call = MakeSubCall(gather, OpKind::kBroadcast, gather.size);
    call.params.root_rank = root;
    call.bytes_per_rank = {block.size()};
    call.inputs = call.outputs = {block};
    if (Status status = backend.Execute(call); !status.ok()) return status;
  }
  return Status::Ok();
}

}  // namespace

// Allgathers the host's blocks locally. Column l then exchanges part l of them with the other
// hosts, and a second local allgather distributes the remote parts. All stages work in the outputs.
Status HierarchicalBackend::Allgather(CollectiveCall& call) {
  CollectiveCall own = MakeSubCall(call, OpKind::kAllgather, local_size());
  own.inputs = call.inputs;
  for (int i = 0; i < local_size(); ++i) {
    const auto source = static_cast<std::size_t>(layout_.first_of(host_) + i);
    own.bytes_per_rank.push_back(call.bytes_per_rank[source]);
    own.outputs.push_back(call.outputs[source]);
  }
  if (Status status = inside_->Execute(own); !status.ok()) return status;

  const int columns = ColumnsFor(call.total_bytes());
  std::vector<CollectiveCall> column_calls(ColumnsOf(local_, columns).size(),
                                           MakeSubCall(call, OpKind::kAllgather, layout_.hosts()));
  std::vector<ByteStreamBuilder> remote(static_cast<std::size_t>(local_size()));
  for (int host = 0; host < layout_.hosts(); ++host) {
    const HostBlocks blocks(layout_, host, call.bytes_per_rank);
    for (int column = 0; column < columns; ++column) {
      const int local = column % local_size();
      const ByteRange part = ColumnRange({0, blocks.bytes()}, column, columns);
      if (host != host_) blocks.Add(call.outputs, part, remote[static_cast<std::size_t>(local)]);
      if (local != local_) continue;
      CollectiveCall& across = column_calls[static_cast<std::size_t>(column / local_size())];
      across.bytes_per_rank.push_back(part.bytes());
      across.outputs.push_back(blocks.StreamOf(call.outputs, part));
      if (host == host_) across.inputs = {across.outputs.back()};
    }
  }
  if (Status status = RunAcross(column_calls); !status.ok()) return status;
  CollectiveCall gather = MakeSubCall(call, OpKind::kAllgather, local_size());
  for (ByteStreamBuilder& parts : remote) {
    gather.outputs.push_back(parts.Take());
    gather.bytes_per_rank.push_back(gather.outputs.back().size());
  }
  gather.inputs = {gather.outputs[static_cast<std::size_t>(local_)]};
  return local_size() == 1 ? Status::Ok() : inside_->Execute(gather);
}

// Broadcasts on the root's host, then across hosts with one part per column, and finally allgathers
// the parts on the other hosts.
Status HierarchicalBackend::Broadcast(CollectiveCall& call) {
  const std::uint64_t total = call.bytes_per_rank[0];
  const int root_host = layout_.host_of(call.params.root_rank);
  ByteStream& output = call.outputs[0];
  const int columns = ColumnsFor(total);
  const std::uint64_t steps =
      CeilDivide(total, ColumnChunkBytes(call) * static_cast<std::uint64_t>(columns));
  const EvenSplit split(total, steps);
  for (std::uint64_t step = 0; step < steps; ++step) {
    const ByteRange range = StepRange(split, step);
    Status status;
    if (host_ == root_host) {
      CollectiveCall first = MakeSubCall(call, OpKind::kBroadcast, local_size());
      first.params.root_rank = layout_.local_of(call.params.root_rank);
      first.bytes_per_rank = {range.bytes()};
      if (rank_ == call.params.root_rank) first.inputs = {PartOf(call.inputs[0], range)};
      first.outputs = {PartOf(output, range)};
      status = inside_->Execute(first);
    }
    std::vector<CollectiveCall> column_calls;
    for (const int column : ColumnsOf(local_, columns)) {
      const ByteRange part = ColumnRange(range, column, columns);
      CollectiveCall& across =
          column_calls.emplace_back(MakeSubCall(call, OpKind::kBroadcast, layout_.hosts()));
      across.params.root_rank = root_host;
      across.bytes_per_rank = {part.bytes()};
      across.inputs = across.outputs = {PartOf(output, part)};
    }
    if (status.ok()) status = RunAcross(column_calls);
    if (status.ok() && host_ != root_host && local_size() > 1) {
      CollectiveCall gather = MakeSubCall(call, OpKind::kAllgather, local_size());
      for (int i = 0; i < local_size(); ++i) {
        ByteStreamBuilder parts;
        for (const int column : ColumnsOf(i, columns)) {
          parts.Add(output, ColumnRange(range, column, columns));
        }
        gather.outputs.push_back(parts.Take());
        gather.bytes_per_rank.push_back(gather.outputs.back().size());
      }
      gather.inputs = {gather.outputs[static_cast<std::size_t>(local_)]};
      // NCCL packs a fused broadcast in chunks, but a fused allgather whole, which would leave a
      // fusion buffer that is larger than the batch.
      const bool is_packed = call.fused && call.params.device.type != DeviceType::kCpu;
      status = is_packed ? BroadcastEachBlock(*inside_, gather) : inside_->Execute(gather);
    }
    if (!status.ok()) return status;
  }
  return Status::Ok();
}

}  // namespace hora
