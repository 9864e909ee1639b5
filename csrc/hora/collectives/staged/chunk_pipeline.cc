#include "hora/collectives/staged/chunk_pipeline.h"

#include <algorithm>
#include <chrono>
#include <utility>

#include "hora/base/check.h"
#include "hora/collectives/call_pipeline.h"
#include "hora/collectives/hierarchical/partition.h"
#include "hora/collectives/network/call_planner.h"

namespace hora {
namespace {

static_assert(kStagedChunkBytes < kHalvedAllreduceBytes);

// The end of a copy wakes no thread, so a thread that waits for the network polls the device.
constexpr Duration kCopyPollInterval = std::chrono::microseconds(200);

bool AreSameBytes(ByteStream& a, ByteStream& b) {
  for (std::size_t offset = 0; offset < a.size();) {
    const std::span<std::byte> left = a.FirstSegment(offset, a.size() - offset);
    const std::span<std::byte> right = b.FirstSegment(offset, left.size());
    if (left.data() != right.data()) return false;
    offset += right.size();
  }
  return true;
}

}  // namespace

CollectiveCall MakeHostCall(const CollectiveCall& call) {
  CollectiveCall host{
      .params = call.params, .size = call.size, .absent = call.absent, .divisor = call.divisor};
  host.params.device = Device{};
  return host;
}

bool Contributes(const CollectiveCall& call, int rank) {
  if (call.params.kind == OpKind::kBroadcast) return call.params.root_rank == rank;
  return !call.absent.Contains(rank);
}

bool ChunkPipeline::Supports(const OpParams& params) {
  return params.kind == OpKind::kBroadcast ||
         (params.kind == OpKind::kAllreduce && !params.is_adasum());
}

Status ChunkPipeline::Start(CollectiveCall call, std::vector<EventPool::Lease> ready) {
  transfers_.Describe(call);
  Result<EventPool::Lease> earlier_work = transfers_.Mark(call.stream);
  if (!earlier_work) return earlier_work.error();
  ready.push_back(std::move(*earlier_work));
  const bool is_root = call.params.kind == OpKind::kBroadcast && Contributes(call, options_.rank);
  Operation operation{.ready = std::move(ready),
                      .chunks = SplitIntoSteps(call, options_.chunk_bytes),
                      .writes_output = !is_root || !AreSameBytes(call.inputs[0], call.outputs[0])};
  operation.call = std::move(call);
  operations_.push_back(std::move(operation));
  return CopyOperands();
}

Status ChunkPipeline::Advance(const std::function<bool()>& should_return) {
  if (empty()) return Status::Ok();
  transfers_.Describe(operations_.front().call);
  if (Status status = CopyOperands(); !status.ok()) return status;
  if (copying_.empty() && running_.empty()) {
    return is_oldest_finished() ? Status::Ok() : transfers_.AwaitReleased(should_return);
  }
  const Result<bool> needs_blocking_call = StartCopiedChunks();
  if (!needs_blocking_call) return needs_blocking_call.error();
  if (!running_.empty()) {
    return AwaitInnerCall(should_return, !copying_.empty() && !*needs_blocking_call);
  }
  const Chunk chunk = copying_.front();
  if (!*needs_blocking_call) {
    const Result<bool> is_copied = transfers_.Await(*chunk.area, should_return);
    return is_copied ? Status::Ok() : is_copied.error();
  }
  CollectiveCall call = InnerCallOf(chunk);
  if (Status status = inner_.Execute(call); !status.ok()) return status;
  copying_.pop_front();
  return CopyResult(chunk);
}

// Gives areas to the next chunks while there is memory, and copies their operands to the host.
Status ChunkPipeline::CopyOperands() {
  using enum StagingTransfers::Direction;
  for (Operation& operation : operations_) {
    for (; operation.begun < operation.chunks.size(); ++operation.begun) {
      const SectionGroup& part = operation.chunks[operation.begun];
      const Result<StagingArea*> area = transfers_.TryTake(part.bytes);
      if (!area) return area.error();
      if (*area == nullptr) return Status::Ok();
      const Chunk& chunk = copying_.emplace_back(Chunk{&operation, &part, *area});
      if (!Contributes(operation.call, options_.rank)) continue;
      const StagedRange range{operation.call.inputs.data(), part.offset, chunk.memory()};
      Status status;
      if (operation.begun == 0) status = transfers_.OrderAfter(kToHost, operation.ready);
      if (status.ok()) status = transfers_.Copy(kToHost, {&range, 1}, **area);
      if (!status.ok()) return status;
    }
  }
  return Status::Ok();
}

// Returns true if the next chunk is copied, but the inner backend cannot overlap its call.
Result<bool> ChunkPipeline::StartCopiedChunks() {
  for (; !copying_.empty(); copying_.pop_front()) {
    Result<bool> is_copied = transfers_.IsDone(*copying_.front().area);
    if (!is_copied || !*is_copied) return is_copied;
    if (!inner_.TryStart(InnerCallOf(copying_.front()))) return true;
    running_.push_back(copying_.front());
  }
  return false;
}

// With `awaits_copy`, also returns once the next chunk has reached the host.
Status ChunkPipeline::AwaitInnerCall(const std::function<bool()>& should_return, bool awaits_copy) {
  // A spinning thread asks very often, and each query competes with the program's launches.
  TimePoint next_query = Now() + kCopyPollInterval / 2;
  const auto is_interrupted = [&] {
    if (should_return()) return true;
    if (!awaits_copy || Now() < next_query) return false;
    if (transfers_.IsDone(*copying_.front().area).value_or(true)) return true;
    next_query = Now() + kCopyPollInterval / 2;
    return false;
  };
  const Result<bool> is_finished = inner_.pipeline()->AwaitOldest(
      std::cref(is_interrupted), awaits_copy ? kCopyPollInterval : Duration::max());
  if (!is_finished) return is_finished.error();
  if (!*is_finished) return Status::Ok();
  const Chunk chunk = running_.front();
  running_.pop_front();
  return CopyResult(chunk);
}

Status ChunkPipeline::CopyResult(const Chunk& chunk) {
  using enum StagingTransfers::Direction;
  Operation& operation = *chunk.operation;
  if (operation.writes_output) {
    const StagedRange range{operation.call.outputs.data(), chunk.part->offset, chunk.memory()};
    Status status;
    if (operation.finished == 0) status = transfers_.OrderAfter(kToDevice, operation.ready);
    if (status.ok()) status = transfers_.Copy(kToDevice, {&range, 1}, *chunk.area);
    if (!status.ok()) return status;
    if (chunk.part->bytes != 0) operation.written = chunk.area->used;
  }
  ++operation.finished;
  transfers_.Release(*chunk.area);
  return Status::Ok();
}

CollectiveCall ChunkPipeline::InnerCallOf(const Chunk& chunk) const {
  CollectiveCall& call = chunk.operation->call;
  const SectionGroup& part = *chunk.part;
  CollectiveCall host = MakeHostCall(call);
  host.bytes_per_rank = {part.bytes};
  host.tensor_bytes = part.section_bytes;
  host.outputs = {ByteStream({chunk.memory()})};
  if (Contributes(call, options_.rank)) host.inputs = host.outputs;
  if (!call.residuals.empty()) {
    const ByteRange range{part.offset, part.offset + part.bytes};
    host.residuals = PartOf(call.residuals, ResidualRangeOf(range, call.params.dtype));
  }
  return host;
}

bool ChunkPipeline::is_oldest_finished() const {
  return !empty() && operations_.front().finished == operations_.front().chunks.size();
}

// The copies to the host have already been awaited.
Status ChunkPipeline::FinishOldest() {
  Check(is_oldest_finished(), "the oldest staged operation has finished");
  const Operation& oldest = operations_.front();
  Status status = transfers_.OrderAfter(oldest.call.stream, oldest.written);
  if (status.ok()) operations_.pop_front();
  return status;
}

void ChunkPipeline::Cancel() {
  if (!running_.empty()) inner_.pipeline()->Cancel();
  running_.clear();
  copying_.clear();
  for (const Operation& operation : operations_) transfers_.Abandon(operation.call.stream);
  operations_.clear();
}

}  // namespace hora
