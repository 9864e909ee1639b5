// The GPU of one rank and the resources that its process sets share on it.
#pragma once

#include <atomic>
#include <cstddef>
#include <functional>
#include <memory>
#include <optional>

#include "hora/base/mutex.h"
#include "hora/base/result.h"
#include "hora/base/status.h"
#include "hora/cuda/device_memory.h"
#include "hora/cuda/device_runtime.h"

namespace hora {

// One per rank: a rank uses exactly one GPU. Owns the lazily opened runtime and the event and
// pinned memory pools. Thread-safe. Only opening the runtime blocks, for about 100 ms to load the
// driver.
class DeviceContext {
 public:
  using Open = std::function<Result<std::shared_ptr<DeviceRuntime>>()>;
  // Allocates stream-ordered device memory for an output whose size is known only after
  // negotiation. The last owner may release it while `stream` still uses it.
  using Allocate = std::function<Result<std::shared_ptr<std::byte>>(int device, std::size_t bytes,
                                                                    DeviceStream stream)>;

  // `pinned_bytes` limits the pinned host memory for staging.
  DeviceContext(int rank, int local_rank, std::size_t pinned_bytes, Open open);

  // Selects this rank's GPU. Fails with kInvalidArgument if another GPU is selected or the index is
  // invalid, and with kResource if there is no GPU.
  Status Select(int index);
  // Returns the selected GPU. If there is none, selects local_rank modulo the number of GPUs.
  Result<int> SelectedOrDefault();
  std::optional<int> index() const;  // nullopt until a GPU is selected

  Result<std::shared_ptr<DeviceRuntime>> runtime();
  // Records an event on `stream` of the selected GPU.
  Result<EventPool::Lease> Mark(DeviceStream stream);

  std::shared_ptr<PinnedPool> pinned() const;  // requires a successful runtime()

  // Replaces the runtime's allocator, which frees memory only after all streams have finished. The
  // optional `empty_cache` releases the new allocator's cached memory.
  using EmptyCacheFn = std::function<void(int device)>;
  void SetAllocator(Allocate allocate, EmptyCacheFn empty_cache = {});
  Result<std::shared_ptr<std::byte>> AllocateResult(std::size_t bytes, DeviceStream stream);
  // Calls `empty_cache` to recover from an out-of-memory error. May wait for the device.
  void EmptyAllocatorCache();

  // The number of this rank's process sets that have, or may yet create, a communicator with peers.
  std::atomic<int>& communicators() { return communicators_; }

  // An abort of NCCL releases the streams, and the program then reads invalid results. An operation
  // therefore completes before the device has finished it only while a handler can interrupt the
  // program. Both functions run on any thread and must not block.
  struct LostResultsHandler {
    std::function<bool()> is_active;
    // Receives an error before NCCL is aborted, if the lane has not seen the device finish
    // operations whose handles have reported success. Their results may be invalid.
    std::function<void(const Status&)> report;
  };
  void SetLostResultsHandler(LostResultsHandler handler);
  bool CanReportLostResults() const;
  void ReportLostResults(const Status& error);

 private:
  Status OpenOnce() HORA_REQUIRES(mutex_);
  Status SelectLocked(int index) HORA_REQUIRES(mutex_);

  const int rank_;
  const int local_rank_;
  const std::size_t pinned_bytes_;
  const Open open_;
  std::atomic<int> communicators_{0};
  mutable Mutex mutex_;
  std::optional<Status> opened_ HORA_GUARDED_BY(mutex_);  // nullopt before the first attempt
  std::shared_ptr<DeviceRuntime> runtime_ HORA_GUARDED_BY(mutex_);
  std::optional<int> index_ HORA_GUARDED_BY(mutex_);
  std::shared_ptr<EventPool> events_ HORA_GUARDED_BY(mutex_);
  std::shared_ptr<PinnedPool> pinned_ HORA_GUARDED_BY(mutex_);
  Allocate allocate_ HORA_GUARDED_BY(mutex_);
  EmptyCacheFn empty_cache_ HORA_GUARDED_BY(mutex_);
  LostResultsHandler on_lost_results_ HORA_GUARDED_BY(mutex_);
};

}  // namespace hora
