#include "hora/collectives/staged/column_pipeline.h"

#include <algorithm>
#include <span>
#include <utility>

#include "hora/base/check.h"

namespace hora {

bool ColumnPipeline::CanStart(const CollectiveCall& call) const {
  return hierarchy_.IsOneStepAllreduce(call);
}

Status ColumnPipeline::Start(CollectiveCall call, Prerequisites prerequisites) {
  while (!scattered_.empty()) {
    const Result<bool> gathers_first = Vote(/*has_staged=*/false);
    if (!gathers_first) return gathers_first.error();
    if (!*gathers_first) break;
    const Result<bool> is_staged = AwaitStaging([] { return false; });
    if (!is_staged) return is_staged.error();
    if (Status status = GatherOldest(); !status.ok()) return status;
  }
  for (const EventPool::Lease& ready : prerequisites.ready) {
    if (Status status = runtime_.Wait(call.stream, *ready); !status.ok()) return status;
  }
  HierarchicalBackend::AllreduceStages stages = hierarchy_.StagesOfOneStep(call);
  if (Status status = Launch(stages.scatter, prerequisites.is_reserved); !status.ok())
    return status;
  scattered_.push_back(
      {.gather = std::move(stages.gather), .is_reserved = prerequisites.is_reserved});
  for (std::size_t i = 0; i < stages.across.size(); ++i) {
    if (stages.across[i].total_bytes() == 0) continue;
    scattered_.back().columns.push_back(columns_[i]);
    if (Status status = columns_[i]->Start(std::move(stages.across[i]), {}); !status.ok())
      return status;
  }
  return Status::Ok();
}

Result<bool> ColumnPipeline::AwaitOldest(const std::function<bool()>& should_return) {
  if (gathered_ == 0) {
    Check(!scattered_.empty(), "a hierarchical call has started");
    Result<bool> is_staged = AwaitStaging(should_return);
    if (!is_staged || !*is_staged) return is_staged;
    if (Result<bool> vote = Vote(/*has_staged=*/true); !vote) return vote;
    if (Status status = GatherOldest(); !status.ok()) return Fail(std::move(status));
  }
  --gathered_;
  return true;
}

// The other ranks arrive without further help of this rank: they get the next call too, or else
// this rank has completed its part of the oldest one.
Result<bool> ColumnPipeline::Vote(bool has_staged) {
  if (Status status = AdvanceColumns(); !status.ok()) return Fail(std::move(status));
  if (host_.size == 1) return has_staged;
  std::int32_t value = has_staged ? 1 : 0;
  CollectiveCall call{
      .params = {.kind = OpKind::kAllreduce, .dtype = DType::kInt32, .reduce_op = ReduceOp::kMax},
      .size = host_.size,
      .bytes_per_rank = {sizeof(value)}};
  call.inputs = call.outputs = {ByteStream({std::as_writable_bytes(std::span(&value, 1))})};
  if (Status status = host_.memory->Execute(call); !status.ok()) return Fail(std::move(status));
  return value != 0;
}

// Waits for one column at a time, and advances the others whenever a chunk of that one has moved.
Result<bool> ColumnPipeline::AwaitStaging(const std::function<bool()>& should_return) {
  for (StagedBackend* const column : scattered_.front().columns) {
    while (!column->is_oldest_finished()) {
      Status status = column->Advance(should_return);
      if (status.ok() && columns_.size() > 1) status = AdvanceColumns();
      if (!status.ok()) return Fail(std::move(status));
      if (!column->is_oldest_finished() && should_return()) return false;
    }
  }
  return true;
}

Status ColumnPipeline::GatherOldest() {
  Scattered& oldest = scattered_.front();
  for (StagedBackend* const column : oldest.columns) {
    const Result<bool> is_finished = column->AwaitOldest([] { return false; });
    if (!is_finished) return is_finished.error();
  }
  if (Status status = Launch(oldest.gather, oldest.is_reserved); !status.ok()) return status;
  scattered_.pop_front();
  ++gathered_;
  return Status::Ok();
}

// The lock may become available only after another host has finished a call that is in flight.
Status ColumnPipeline::Launch(CollectiveCall& call, bool is_reserved) {
  return host_.with_launch_lock(
      is_reserved, [this] { return AdvanceColumns(); },
      [&] { return host_.device->Execute(call); });
}

Status ColumnPipeline::AdvanceColumns() {
  for (StagedBackend* const column : columns_) {
    if (Status status = column->Advance([] { return true; }); !status.ok()) return status;
  }
  return Status::Ok();
}

void ColumnPipeline::Cancel() {
  for (StagedBackend* const column : columns_) column->Cancel();
  scattered_.clear();
  gathered_ = 0;
}

}  // namespace hora
