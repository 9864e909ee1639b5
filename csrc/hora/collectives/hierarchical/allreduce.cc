// The allreduce algorithms of HierarchicalBackend. columns.h defines "column".
#include <utility>
#include <vector>

#include "hora/collectives/check_call.h"
#include "hora/collectives/hierarchical/hierarchical_backend.h"
#include "hora/collectives/hierarchical/partition.h"
#include "hora/collectives/tensor_sections.h"

namespace hora {
namespace {

// Up to this size, an operand fits in one cache line and SmallAllreduce is always faster.
constexpr std::uint64_t kInlineBytes = 56;

// A chunk of this size per column stays cached from the local reduction to the local allgather.
constexpr std::uint64_t kCachedChunkBytes = 1u << 20;

// With more than two hosts, a chunk takes several steps between hosts, so it must be larger.
bool UsesCachedChunks(const CollectiveCall& call, int hosts) {
  return hosts == 2 && call.params.device.type == DeviceType::kCpu;
}

// Returns the ranges of the batch that `column` carries: its part of each section.
std::vector<ByteRange> SectionRangesOfColumn(const SectionGroup& step, DType dtype, int column,
                                             int columns) {
  std::vector<ByteRange> ranges;
  const std::uint64_t element = SizeOf(dtype);
  std::uint64_t offset = step.offset;
  for (const std::uint64_t bytes : step.section_bytes) {
    const SectionPart part = PartOfSection(bytes / element, column, columns);
    const std::uint64_t begin = offset + part.begin * element;
    if (part.elements > 0) ranges.push_back({begin, begin + part.elements * element});
    offset += bytes;
  }
  return ranges;
}

}  // namespace

HierarchicalBackend::AllreduceStages HierarchicalBackend::StagesOf(CollectiveCall& call,
                                                                   const SectionGroup& step) const {
  const int columns = AllreduceColumns(call);
  const auto ranges_of = [&](int column) {
    if (call.params.compression.is_on())
      return SectionRangesOfColumn(step, call.params.dtype, column, columns);
    return std::vector{ColumnRange({step.offset, step.offset + step.bytes}, column, columns)};
  };
  CollectiveCall scatter = MakeSubCall(call, OpKind::kReducescatter, local_size());
  CollectiveCall blank = MakeSubCall(call, OpKind::kAllreduce, layout_.hosts());
  CollectiveCall gather = MakeSubCall(call, OpKind::kAllgather, local_size());
  DistributeScaling(call, scatter, blank);
  blank.params.compression = call.params.compression;
  for (int l = 0; l < local_size(); ++l) {
    ByteStreamBuilder input, output;
    for (const int column : ColumnsOf(l, columns)) {
      for (const ByteRange range : ranges_of(column)) {
        input.Add(call.inputs[0], range);
        output.Add(call.outputs[0], range);
      }
    }
    scatter.inputs.push_back(input.Take());
    scatter.bytes_per_rank.push_back(scatter.inputs.back().size());
    gather.outputs.push_back(output.Take());
  }
  gather.bytes_per_rank = scatter.bytes_per_rank;
  gather.inputs = scatter.outputs = {gather.outputs[static_cast<std::size_t>(local_)]};
  std::vector<CollectiveCall> column_calls;
  for (const int column : ColumnsOf(local_, columns)) {
    CollectiveCall& across = column_calls.emplace_back(blank);
    ByteStreamBuilder sums, residuals;
    for (const ByteRange range : ranges_of(column)) {
      sums.Add(call.outputs[0], range);
      if (call.params.compression.is_on()) across.tensor_bytes.push_back(range.bytes());
      if (call.residuals.empty()) continue;
      residuals.Add(call.residuals, ResidualRangeOf(range, call.params.dtype));
    }
    across.inputs = across.outputs = {sums.Take()};
    across.bytes_per_rank = {across.outputs[0].size()};
    across.residuals = residuals.Take();
  }
  return {std::move(scatter), std::move(column_calls), std::move(gather)};
}

bool HierarchicalBackend::IsSmallAllreduce(const CollectiveCall& call) const {
  return !call.params.compression.is_on() &&
         call.bytes_per_rank[0] <= std::max(small_bytes_, kInlineBytes);
}

// The blocks of a codec follow the columns, so their number must not depend on the batch.
int HierarchicalBackend::AllreduceColumns(const CollectiveCall& call) const {
  return call.params.compression.is_on() ? columns_ : ColumnsFor(call.bytes_per_rank[0]);
}

std::uint64_t HierarchicalBackend::AllreduceStepBytes(const CollectiveCall& call) const {
  const bool is_cached =
      !call.params.compression.is_on() && UsesCachedChunks(call, layout_.hosts());
  return (is_cached ? kCachedChunkBytes : ColumnChunkBytes(call)) *
         static_cast<std::uint64_t>(AllreduceColumns(call));
}

bool HierarchicalBackend::IsOneStepAllreduce(const CollectiveCall& call) const {
  return call.params.kind == OpKind::kAllreduce && UsesColumns(call) &&
         call.bytes_per_rank[0] != 0 && !IsSmallAllreduce(call) &&
         call.bytes_per_rank[0] <= AllreduceStepBytes(call);
}

HierarchicalBackend::AllreduceStages HierarchicalBackend::StagesOfOneStep(
    CollectiveCall& call) const {
  CheckCall(call, rank_, layout_.size());
  return StagesOf(call, SplitIntoSteps(call, AllreduceStepBytes(call)).front());
}

Status HierarchicalBackend::Allreduce(CollectiveCall& call) {
  if (call.bytes_per_rank[0] == 0) return Status::Ok();
  if (IsSmallAllreduce(call)) return SmallAllreduce(call);
  for (const SectionGroup& step : SplitIntoSteps(call, AllreduceStepBytes(call))) {
    AllreduceStages stages = StagesOf(call, step);
    Status status = inside_->Execute(stages.scatter);
    if (status.ok()) status = RunAcross(stages.across);
    if (status.ok()) status = inside_->Execute(stages.gather);
    if (!status.ok()) return status;
  }
  return Status::Ok();
}

Status HierarchicalBackend::SmallAllreduce(CollectiveCall& call) {
  CollectiveCall inside = MakeSubCall(call, OpKind::kAllreduce, local_size());
  CollectiveCall across = MakeSubCall(call, OpKind::kAllreduce, layout_.hosts());
  DistributeScaling(call, inside, across);
  inside.bytes_per_rank = across.bytes_per_rank = call.bytes_per_rank;
  inside.inputs = call.inputs;
  inside.outputs = across.inputs = across.outputs = call.outputs;
  Status status = inside_->Execute(inside);
  if (status.ok() && local_ == 0) status = across_[0]->Execute(across);
  if (!status.ok() || local_size() == 1) return status;
  CollectiveCall result = MakeSubCall(call, OpKind::kBroadcast, local_size());
  result.params.root_rank = 0;
  result.bytes_per_rank = call.bytes_per_rank;
  if (local_ == 0) result.inputs = call.outputs;
  result.outputs = call.outputs;
  return inside_->Execute(result);
}

}  // namespace hora
