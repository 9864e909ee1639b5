#include "hora/engine/resources/device_context.h"

#include <algorithm>
#include <utility>

#include "hora/base/format.h"
#include "hora/cuda/capture_mode_guard.h"

namespace hora {

DeviceContext::DeviceContext(int rank, int local_rank, std::size_t pinned_bytes, Open open)
    : rank_(rank), local_rank_(local_rank), pinned_bytes_(pinned_bytes), open_(std::move(open)) {}

// A failure is cached, because CUDA does not search for devices a second time either.
Status DeviceContext::OpenOnce() {
  if (opened_) return *opened_;
  Result<std::shared_ptr<DeviceRuntime>> runtime = open_();
  if (!runtime) {
    opened_ = Error(runtime.error(), "rank {}: {}", rank_, runtime.error().message());
  } else if ((*runtime)->device_count() < 1) {
    opened_ = Error(StatusCode::kResource, "rank {}: there is no GPU for this process ({})", rank_,
                    (*runtime)->description());
  } else {
    runtime_ = std::move(*runtime);
    pinned_ = std::make_shared<PinnedPool>(runtime_, pinned_bytes_);
    opened_ = Status::Ok();
  }
  return *opened_;
}

Status DeviceContext::Select(int index) {
  const MutexLock lock(mutex_);
  return SelectLocked(index);
}

Status DeviceContext::SelectLocked(int index) {
  if (index_ == index) return Status::Ok();
  if (Status status = OpenOnce(); !status.ok()) return status;
  const int count = runtime_->device_count();
  if (index < 0 || index >= count) {
    return Error(StatusCode::kInvalidArgument,
                 "rank {}: there is no cuda:{}; this process has {} (CUDA_VISIBLE_DEVICES may hide "
                 "others)",
                 rank_, index, count == 1 ? "cuda:0" : fmt::format("cuda:0 to cuda:{}", count - 1));
  }
  if (index_) {
    // A script for one process usually names its GPU "cuda:0".
    const char* fix = index == 0 ? "write \"cuda\" instead of \"cuda:0\" after hvd.set_device(), "
                                   "or pass --gpus-per-rank 1 to horarun"
                                 : "select it with hvd.set_device() before the first operation";
    return Error(StatusCode::kInvalidArgument,
                 "rank {} already uses cuda:{} and cannot also use cuda:{}. A rank has one GPU; {}",
                 rank_, *index_, index, fix);
  }
  events_ = std::make_shared<EventPool>(runtime_, index);
  index_ = index;
  return Status::Ok();
}

Result<int> DeviceContext::SelectedOrDefault() {
  const MutexLock lock(mutex_);
  if (index_) return *index_;
  if (Status status = OpenOnce(); !status.ok()) return Fail(std::move(status));
  const int index = local_rank_ % runtime_->device_count();
  if (Status status = SelectLocked(index); !status.ok()) return Fail(std::move(status));
  return index;
}

std::optional<int> DeviceContext::index() const {
  const MutexLock lock(mutex_);
  return index_;
}

Result<std::shared_ptr<DeviceRuntime>> DeviceContext::runtime() {
  const MutexLock lock(mutex_);
  if (Status status = OpenOnce(); !status.ok()) return Fail(std::move(status));
  return runtime_;
}

std::shared_ptr<PinnedPool> DeviceContext::pinned() const {
  const MutexLock lock(mutex_);
  return pinned_;
}

Result<EventPool::Lease> DeviceContext::Mark(DeviceStream stream) {
  if (const Result<int> chosen = SelectedOrDefault(); !chosen) return Fail(chosen.error());
  MutexLock lock(mutex_);
  const std::shared_ptr<EventPool> events = events_;
  const std::shared_ptr<DeviceRuntime> runtime = runtime_;
  lock.unlock();
  Result<EventPool::Lease> mark = events->Take();
  if (!mark) return mark;
  if (Status status = runtime->Record(**mark, stream); !status.ok()) {
    return Fail(std::move(status));
  }
  return mark;
}

void DeviceContext::SetAllocator(Allocate allocate, EmptyCacheFn empty_cache) {
  const MutexLock lock(mutex_);
  allocate_ = std::move(allocate);
  empty_cache_ = std::move(empty_cache);
}

void DeviceContext::EmptyAllocatorCache() {
  MutexLock lock(mutex_);
  const EmptyCacheFn empty_cache = empty_cache_;
  const std::optional<int> device = index_;
  const std::shared_ptr<DeviceRuntime> runtime = runtime_;
  lock.unlock();
  if (!empty_cache || !device) return;
  const CaptureModeGuard guard(*runtime);
  empty_cache(*device);
}

void DeviceContext::SetLostResultsHandler(LostResultsHandler handler) {
  const MutexLock lock(mutex_);
  on_lost_results_ = std::move(handler);
}

bool DeviceContext::CanReportLostResults() const {
  const MutexLock lock(mutex_);
  return on_lost_results_.is_active && on_lost_results_.is_active();
}

void DeviceContext::ReportLostResults(const Status& error) {
  const MutexLock lock(mutex_);
  if (on_lost_results_.report) on_lost_results_.report(error);
}

Result<std::shared_ptr<std::byte>> DeviceContext::AllocateResult(std::size_t bytes,
                                                                 DeviceStream stream) {
  const Result<int> device = SelectedOrDefault();
  if (!device) return Fail(device.error());
  MutexLock lock(mutex_);
  const Allocate allocate = allocate_;
  const std::shared_ptr<DeviceRuntime> runtime = runtime_;
  lock.unlock();
  if (allocate) {
    const CaptureModeGuard guard(*runtime);  // PyTorch detects captures on its own streams only
    return allocate(*device, bytes, stream);
  }
  Result<std::byte*> memory = runtime->AllocateDevice(*device, std::max<std::size_t>(bytes, 1));
  if (!memory) return Fail(std::move(memory.error()));
  return std::shared_ptr<std::byte>(*memory,
                                    [runtime](std::byte* each) { runtime->FreeDevice(each); });
}

}  // namespace hora
