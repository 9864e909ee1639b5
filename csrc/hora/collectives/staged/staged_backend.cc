#include "hora/collectives/staged/staged_backend.h"

#include <utility>

#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/collectives/adasum.h"
#include "hora/collectives/check_call.h"
#include "hora/collectives/staged/whole_call.h"

namespace hora {
namespace {

// Twice the largest window of a CollectiveRunner, so that copied chunks wait for the network.
constexpr std::size_t kOverlappedChunks = 16;
// Blocking inner calls need only the chunks in the two copies and in the call.
constexpr std::size_t kBlockingChunks = 4;

std::size_t StagingWindowOf(CollectiveBackend& inner, const StagingOptions& options) {
  const std::size_t chunks = inner.pipeline() != nullptr ? kOverlappedChunks : kBlockingChunks;
  return chunks * PinnedPool::CapacityFor(options.chunk_bytes);
}

}  // namespace

StagedBackend::StagedBackend(std::shared_ptr<DeviceRuntime> runtime, int device,
                             std::shared_ptr<PinnedPool> pinned, CollectiveBackend& inner,
                             StagingOptions options)
    : options_(std::move(options)),
      inner_(inner),
      transfers_(std::move(runtime), device, std::move(pinned), options_,
                 StagingWindowOf(inner, options_)),
      chunks_(inner, transfers_, options_) {}

bool StagedBackend::Supports(const OpParams& params) const {
  if (params.device.type != DeviceType::kCuda) return false;
  OpParams host = params;
  host.device = Device{};
  if (params.is_adasum()) {
    if (!IsReducible(params.dtype, ReduceOp::kAdasum)) return false;
    host.reduce_op = ReduceOp::kSum;  // Adasum needs only data-movement collectives
  }
  return inner_.Supports(host);
}

template <class Step>
Status StagedBackend::RunStep(const Step& step) {
  // An exception from the inner backend also desynchronizes the ranks.
  if (std::exchange(is_in_step_, true) && failure_.ok()) {
    failure_ = Error(StatusCode::kInternal, "an earlier operation violated an invariant");
  }
  if (failure_.ok()) failure_ = step();
  is_in_step_ = false;
  if (!failure_.ok()) Cancel();
  return failure_;
}

Status StagedBackend::Execute(CollectiveCall& call) {
  Check(chunks_.empty() || is_in_step_, "the pipeline is empty during a blocking call");
  if (CanStart(call)) {
    if (Status status = Start(call, {}); !status.ok()) return status;
    const Result<bool> is_finished = AwaitOldest([] { return false; });
    return is_finished ? Status::Ok() : is_finished.error();
  }
  return RunStep([&] {
    if (!TraitsOf(call.params.kind).has_tensors) {
      CollectiveCall host = MakeHostCall(call);
      return inner_.Execute(host);
    }
    if (!call.params.is_adasum()) CheckCall(call, options_.rank, call.size);
    Status status = StageWholeCall(call, inner_, transfers_, options_);
    if (!status.ok()) transfers_.Abandon(call.stream);
    return status;
  });
}

bool StagedBackend::CanStart(const CollectiveCall& call) const {
  return ChunkPipeline::Supports(call.params);
}

Status StagedBackend::Start(CollectiveCall call, Prerequisites prerequisites) {
  return RunStep([&] {
    CheckCall(call, options_.rank, call.size);
    return chunks_.Start(std::move(call), std::move(prerequisites.ready));
  });
}

Status StagedBackend::Advance(const std::function<bool()>& should_return) {
  return RunStep([&] { return chunks_.Advance(should_return); });
}

Result<bool> StagedBackend::AwaitOldest(const std::function<bool()>& should_return) {
  bool is_finished = false;
  Status status = RunStep([&] {
    Check(!chunks_.empty(), "a staged call has started");
    while (!chunks_.is_oldest_finished()) {
      if (Status advanced = chunks_.Advance(should_return); !advanced.ok()) return advanced;
      if (!chunks_.is_oldest_finished() && should_return()) return Status::Ok();
    }
    is_finished = true;
    return chunks_.FinishOldest();
  });
  if (!status.ok()) return Fail(std::move(status));
  return is_finished;
}

}  // namespace hora
