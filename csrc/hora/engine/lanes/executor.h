// Executes agreed operations: plans fusion, packs tensors, calls a backend, and completes handles.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "hora/base/status.h"
#include "hora/collectives/collective_backend.h"
#include "hora/engine/lanes/device_lane.h"
#include "hora/engine/lanes/error_feedback.h"
#include "hora/engine/lanes/in_place_planner.h"
#include "hora/fusion/fusion_plan.h"
#include "hora/fusion/pack.h"
#include "hora/negotiation/ready_op.h"
#include "hora/observe/observer.h"
#include "hora/queue/footprint.h"
#include "hora/queue/tensor_queue.h"
#include "hora/tensor/output_pool.h"
#include "hora/tensor/rank_map.h"
#include "hora/wire/tunables.h"

namespace hora {

struct ExecutorOptions {
  int process_set = 0;
  int rank = 0;  // group rank
  int size = 1;
  RankMap global_ranks;
  Tuning tuning;
  bool join_divides_by_size = false;
  bool bulk = false;                              // true on the bulk lane, whose batches overlap
  std::shared_ptr<OutputPool> result_memory;      // may be null
  std::shared_ptr<ErrorFeedbackStore> residuals;  // null disables error feedback
  bool over_network = false;                      // if true, codecs apply without inside_hosts
};

// Owns the backend; the queue and the observer must outlive it. Used by one thread at a time.
// Blocks while data moves, but never until a GPU has finished. The handle of a GPU operation
// completes once it is enqueued on the stream or, if the DeviceLane requires that, in
// CompleteFinished.
//
// On the bulk lane, Execute only *starts* the batches that the backend or the DeviceLane can
// overlap, and CompleteOldest completes them in the same order. Any other batch waits for the
// started ones, and so does a batch of another pipeline.
class Executor {
 public:
  // A batch waits while this many batches have started, or several with this many input bytes. The
  // limits bound the scratch memory of the codecs; the backend's window bounds the rest.
  static constexpr std::size_t kMaxStartedBatches = 16;
  static constexpr std::uint64_t kMaxStartedBytes = 64u << 20;

  // `device` runs GPU operations and may use the backend. Null if the lane runs no GPU operations.
  Executor(ExecutorOptions options, std::unique_ptr<CollectiveBackend> backend,
           std::unique_ptr<DeviceLane> device, TensorQueue& queue, Observer& observer);

  // Consumes the responses and completes each handle once all its tensors are done. An error means
  // that the data plane has failed; the handles of this and later batches are then still pending.
  Status Execute(std::span<ReadyOp> agreed);

  // Completes the handles whose operations the GPU has finished. Waits for the oldest of them until
  // the deadline. Fails like Execute.
  Status CompleteFinished(TimePoint deadline);
  bool awaits_device() const { return !unfinished_.empty(); }

  // Waits for the oldest started batch and completes its handles, unless `should_return` ends the
  // wait as in CallPipeline::AwaitOldest. Fails like Execute.
  Status CompleteOldest(const std::function<bool()>& should_return);
  bool has_started_batches() const { return !started_.empty(); }
  // Stops the started batches, so that their entries may be destroyed. The handles stay pending.
  void CancelStarted(const Status& cause);

  // Completes the handle of `entry`, which may be null, with an error.
  void Reject(TensorEntry* entry, const Status& error);

  // Both methods take effect with the next Execute and must be called before the same operation on
  // all ranks. EnableSymmetricMemory enables in-place allreduce of tensors in `heap`.
  void Retune(const Tuning& tuning);
  void EnableSymmetricMemory(std::shared_ptr<const SymmetricHeap> heap);

  std::uint64_t moved_bytes() const { return moved_bytes_; }  // total input bytes so far
  DeviceLane* device() const { return device_.get(); }        // thread-safe

  // Frees the lane's GPU resources, or leaks them if the device does not finish in time.
  void CloseDevice();

 private:
  // An operation of the current Execute call.
  struct InFlight {
    TensorEntry* entry = nullptr;  // null if this rank has joined, or after completion
    std::size_t open_tensors = 0;
    std::vector<std::shared_ptr<Gathered>> gathered;
    Status status;  // not OK if the received sizes differ from those of the output parts
  };

  // The operations whose last tensors were in one batch.
  struct Launched {
    std::vector<InFlight> operations;
    EventPool::Lease mark;
    int last_joined = -1;
  };

  // A batch in a pipeline.
  struct Started {
    SharedResponse first;
    std::uint64_t bytes = 0;
    Footprint footprint;
    Launched launched;
  };

  void Begin(std::span<ReadyOp> agreed);
  Status ExecuteBatch(const Batch& batch);
  Status ExecuteOnDevice(const Batch& batch);
  Status RunBatch(const Batch& batch);
  Status RunFused(const Batch& batch);
  Status Alltoall(const Batch& batch, const Response& response);
  Status OpenDevice(const Batch& batch);
  DevicePipeline* DevicePipelineFor(std::span<const Batch> parts) const;
  std::vector<EventPool::Lease> ReadyEventsOf(const Batch& batch) const;
  Status Dispatch(CollectiveCall& call);
  Status Run(CollectiveCall& call, const Batch& batch);
  Result<bool> TryStart(CollectiveCall& call, const Batch& batch);
  bool MayOverlap(const Batch& batch) const;
  bool HasRoomFor(const Footprint& footprint) const;
  Status MakeRoomFor(const Footprint& footprint);
  Status CompleteStarted();
  OpLabel LabelOf(const Response& first) const;
  Status FindBuffers(const Batch& batch);
  bool FitsOutputParts(InFlight& in_flight, std::span<const std::int64_t> rows);
  Status MakeScratch(const Batch& batch);
  // Allocates an output whose number of rows is known only after negotiation.
  Result<std::shared_ptr<Gathered>> AllocateOutput(const OpParams& params, std::size_t tensor,
                                                   std::vector<std::int64_t> rows,
                                                   MemberBuffers& buffers);
  void BatchDone(const Batch& batch);
  void Finish(Launched& launched, const DeviceLane::Marked& mark);
  void Complete(Launched& launched);
  LaunchNeeds NeedsOf(const Batch& batch) const;
  bool ShouldPlanInPlace(const CollectiveCall& call) const;
  ByteStream ResidualsOf(const Batch& batch) const;
  int DivisorOf(const Response& response) const;

  ExecutorOptions options_;
  const std::unique_ptr<CollectiveBackend> backend_;  // for host memory
  TensorQueue& queue_;
  Observer& observer_;
  std::vector<SharedResponse> agreed_;  // the responses of the current Execute call
  std::vector<InFlight> in_flight_;     // indexed by response
  std::vector<MemberBuffers> buffers_;  // indexed by member of the current batch
  std::vector<std::byte> scratch_;      // replaces the tensors while this rank is joined
  DeviceLane::Marked mark_;             // the event after the current GPU batch
  std::optional<InPlacePlanner> in_place_planner_;  // set once the set has symmetric memory
  std::uint64_t moved_bytes_ = 0;
  std::vector<std::uint64_t> sent_bytes_;  // used only by FitsOutputParts
  std::deque<Launched> unfinished_;        // batches that wait for confirmation, oldest first
  std::deque<Started> started_;            // oldest first
  DevicePipeline* device_pipeline_ =
      nullptr;  // of the current and started batches, if they have one
  // Used only by BatchDone and Complete; members so that their capacity is reused.
  Launched done_;
  std::vector<TensorEntry*> entries_;
  std::vector<std::shared_ptr<Handle>> handles_;
  const std::unique_ptr<DeviceLane> device_;  // declared last: its streams use the fields above
};

}  // namespace hora
