// The GPU side of a lane: its stream and its NCCL and staged backends.
#pragma once

#include <atomic>
#include <cstddef>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/config.h"
#include "hora/base/mutex.h"
#include "hora/base/result.h"
#include "hora/base/status.h"
#include "hora/collectives/collective_backend.h"
#include "hora/collectives/nccl/launch_order.h"
#include "hora/collectives/nccl/nccl_backend.h"
#include "hora/collectives/preemption.h"
#include "hora/collectives/staged/column_pipeline.h"
#include "hora/collectives/staged/staged_backend.h"
#include "hora/engine/lanes/gpu_backend_selection.h"
#include "hora/engine/resources/device_context.h"
#include "hora/net/store.h"
#include "hora/tensor/device.h"
#include "hora/tensor/host_layout.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Returns true if the operation reads or writes GPU memory.
inline bool IsOnDevice(const OpParams& params) {
  return params.device.type != DeviceType::kCpu && TraitsOf(params.kind).has_tensors;
}

// Keeps `what` alive until the process exits, because a hung GPU may still use it.
void LeakUntilExit(std::shared_ptr<void> what);

struct DeviceLaneOptions {
  int rank = 0;  // group rank
  RankMap global_ranks;
  HostLayout layout;
  std::string name;  // the set's name in messages
  std::string key;   // identifies the set and lane within the job
  DeviceConfig config;
  Duration timeout{};
  std::function<Status()> abort_reason;  // not OK once the set is aborted
  PreemptionHooks preemption;
  std::shared_ptr<Store> store;  // null on one host, where NCCL's id is sent through `host`
  bool flat = false;             // HORA_BACKEND disables hierarchical collectives
  std::function<NetworkAssessment()> assess_network;  // called only if the set spans hosts
  std::vector<CollectiveBackend*> across;  // for host memory, one for each column of this rank
  CollectiveBackend* inside = nullptr;     // for host memory, over the ranks of this host
};

// Owns a stream and the GPU backends: NCCL, within each host or across all ranks, and the staged
// backend, which goes through host memory when NCCL is unavailable or lacks an operation. The first
// agreed GPU operation opens the lane, so CPU-only jobs have no overhead.
//
// The methods from ReserveLaunch through Abort are thread-safe. All other methods are called by the
// thread that runs the lane, and wait for the device only in staged operations, LockLaunchesFor,
// AwaitResult, Close, and when memory is short.
class DeviceLane {
 public:
  // `host` is the same lane's backend for host memory. It and the backends of `options` must
  // outlive this object.
  DeviceLane(CollectiveBackend& host, std::shared_ptr<DeviceContext> device,
             DeviceLaneOptions options);
  ~DeviceLane();  // calls Close
  DeviceLane(const DeviceLane&) = delete;
  DeviceLane& operator=(const DeviceLane&) = delete;

  // The first call is collective: the ranks exchange their GpuCapabilities and select a backend. An
  // error, such as NCCL's on one rank, is fatal to the set.
  Status Open();
  // After Open: the reason why the set cannot use GPU tensors, equal on all ranks, or OK.
  const Status& unusable_reason() const { return unusable_reason_; }

  Device device() const;
  DeviceStream stream() const;
  // Makes the stream wait for `ready`, which may be null.
  Status StartAfter(const EventPool::Lease& ready);
  CollectiveBackend& BackendFor(const OpParams& params);  // also used for Adasum
  // Returns the pipeline that overlaps the call with others, or null if the call needs BackendFor,
  // which requires an empty pipeline. Ignores the call's streams. Equal on all ranks. The pipeline
  // takes the launch lock itself.
  DevicePipeline* PipelineFor(const CollectiveCall& call);
  // Returns true if the rounding of an element depends on its position in the batch. Equal on all
  // ranks.
  bool RoundsByPosition(const OpParams& params);
  // Holds the GPU's LaunchLock, unless it is null.
  using LaunchGuard = std::unique_ptr<LaunchLock, std::function<void(LaunchLock*)>>;
  // If the operation uses NCCL, takes the launch lock on all ranks and orders the stream after the
  // previous holder's operations. Keep the result until the operation is enqueued. Collective,
  // unless `is_reserved` says that all ranks hold a reservation. An error is fatal to the set.
  Result<LaunchGuard> LockLaunchesFor(const OpParams& params, bool is_reserved);
  struct Marked {
    EventPool::Lease event;
    // If true, the operations before the event must not complete until AwaitResult confirms them,
    // because the lane uses NCCL and DeviceContext::CanReportLostResults is false.
    bool needs_confirmation = false;
  };
  // Records an event on the stream, which Check monitors until it completes. Fails once NCCL is
  // aborted, because the event would then complete without a result.
  Result<Marked> Mark();
  // Returns whether the operations before an event of Mark have succeeded by the deadline. An error
  // is fatal to the set.
  Result<bool> AwaitResult(const EventPool::Lease& event, TimePoint deadline);
  // Returns a reusable buffer for a rank that has called join() and therefore has no tensors.
  Result<std::span<std::byte>> Scratch(std::size_t bytes);
  Result<std::shared_ptr<std::byte>> AllocateResult(std::size_t bytes);

  // Records an event that completes after any work that failed operations have enqueued. Returns
  // null if there is no such work.
  EventPool::Lease MarkPending();

  // Returns LaunchLock::Reserve for an operation that is about to be submitted, or null if the rank
  // has other process sets or the lane does not use NCCL yet.
  std::shared_ptr<void> ReserveLaunch() const;
  // Returns the selected backend and the reason for it, or "" unless the lane is open.
  std::string description() const;
  // Returns true if an event from Mark was incomplete at the last Mark or Check.
  bool is_busy() const { return marked_.load() != 0; }
  // Blocks until the newest event from Mark completes, the device fails or the deadline passes.
  void AwaitLastMark(TimePoint deadline) const;
  struct Stall {
    Duration waited{};
    bool has_timed_out = false;
  };
  // Returns true, once for each operation on NCCL, if it has been the oldest one for `limit`.
  bool DetectStall(Duration limit);
  // Returns the wait for an operation on NCCL, once DetectStall or a timeout has found it.
  std::optional<Stall> stall() const;
  // Polls the device. Fails if NCCL reports an error, the set is aborted, or an operation exceeds
  // the timeout. A failure is fatal to the set and aborts NCCL, which unblocks the stream if
  // possible.
  Status Check();
  // Returns true if the lane has a communicator for which FinalizeNccl has not been called.
  bool has_active_nccl() const { return has_active_nccl_.load(); }
  // Starts to finalize and destroy the communicator, and does not block. The lane must not be busy,
  // and must run no further operation.
  void FinalizeNccl();
  void Abort(const Status& cause);

  // Frees the stream, buffers and communicator. Aborts NCCL if the device is still busy after half
  // of shutdown_timeout(). Otherwise waits, for at most options.timeout, until the other ranks of
  // the host have finalized NCCL too. If the device or NCCL is still running shutdown_timeout()
  // later, leaks the resources, logs a warning and returns false. Afterwards, Open and methods that
  // require Open fail with kShutDown.
  bool Close();

 private:
  struct Opened;   // the resources of an open lane
  struct Opening;  // the state while Open runs

  GpuCapabilities Prepare(Opening& opening);
  Result<LaunchGuard> LockLaunches(Opened& opened, bool is_reserved, const LaunchGroup& group,
                                   CollectiveBackend& ranks);
  ColumnPipeline::Host HostOfColumns(Opened& opened);
  Status CreateNccl(Opening& opening);
  void MakeBackends(Opening& opening);
  std::unique_ptr<StagedBackend> MakeStagedBackend(Opened& opened, CollectiveBackend& inner,
                                                   int rank, RankMap global_ranks) const;
  Status ReportFailedStart(const Status& error) const;
  void LogSelection(const Opening& opening) const;
  Result<std::vector<std::string>> Exchange(std::string_view local);
  std::shared_ptr<Opened> opened() const;
  Status DropDone(Opened& opened);  // removes completed events; locks opened.mutex
  void RecordAbort(Opened& opened, const Status& cause);
  Status ClosedError() const;
  Duration shutdown_timeout() const;

  CollectiveBackend& host_;
  const std::shared_ptr<DeviceContext> device_;
  const DeviceLaneOptions options_;
  const LaunchGroup launch_group_;
  bool is_open_ = false;
  Status unusable_reason_;
  bool is_closed_ = false;
  std::atomic<std::size_t> marked_{0};
  std::atomic<bool> has_active_nccl_{false};
  // The thread that runs the lane is the only writer of the fields below and reads them without the
  // mutex. All other threads must lock.
  mutable Mutex mutex_;
  std::shared_ptr<Opened> opened_;           // null before Open and after Close
  std::shared_ptr<LaunchLock> launch_lock_;  // null unless the lane is open and has selected NCCL
};

}  // namespace hora
