#include "hora/bindings/ops/bound_handle.h"

#include <unistd.h>

#include <algorithm>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/bindings/ops/engine_registry.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/gil.h"
#include "hora/bindings/python/thread_waits.h"
#include "hora/bindings/tensor/cuda_callbacks.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// The tensors of an operation whose handle Python has dropped. Guarded by the GIL.
struct Orphan {
  std::shared_ptr<Handle> handle;
  py::object input;
  py::object output;
  std::shared_ptr<StreamSync> device;
};

std::vector<Orphan>& Orphans() {
  static auto* orphans = new std::vector<Orphan>();
  return *orphans;
}

// Calls Tensor.record_stream, because the tensors may be freed while another stream uses them.
void RecordOnStream(py::handle tensors) {
  const py::object& record = GetCudaCallbacks().record;
  if (record && tensors && !tensors.is_none()) record(tensors);
}

// An operation that was in flight when the group failed has no event, so the GPU may use its memory
// until the engine shuts down, which waits for the GPU. A rejected operation never reached the GPU.
bool InUseUntilShutdown(const Handle& handle) {
  if (handle.outcome().on_device != nullptr || !HasEngine()) return false;
  const StatusCode code = handle.status().code();
  return code != StatusCode::kOk && code != StatusCode::kInvalidArgument &&
         code != StatusCode::kMismatch && code != StatusCode::kResource;
}

// Returns true if the GPU no longer uses the operation's memory. The handle must be done.
bool DeviceIsDone(const Handle& handle, const StreamSync& device) {
  return !InUseUntilShutdown(handle) && device.IsPast(handle.outcome().on_device);
}

bool IsMainThread() {
  thread_local const bool is_main = gettid() == getpid();
  return is_main;
}

}  // namespace

TimePoint DeadlineAfter(std::optional<double> seconds) {
  constexpr double kForever = 1e9;
  if (!seconds || *seconds >= kForever) return TimePoint::max();
  return Now() + FromSeconds(std::max(*seconds, 0.0));
}

MainThreadWait::MainThreadWait(const Handle& handle) {
  std::atomic<bool>& flag = handle.times().is_awaited_by_main_thread;
  if (!IsMainThread() || flag.load(std::memory_order_relaxed)) return;
  flag_ = &flag;
  flag.store(true, std::memory_order_relaxed);
}

MainThreadWait::~MainThreadWait() {
  if (flag_ != nullptr) flag_->store(false, std::memory_order_relaxed);
}

bool WaitUntilDone(ProcessSet& set, const Handle& handle, TimePoint deadline) {
  if (handle.done()) return true;
  const MainThreadWait wait(handle);
  NotifyWaitObserver(/*is_start=*/true);
  for (TimePoint now = Now(); !handle.done() && now < deadline;) {
    {
      const GilRelease release;
      set.Wait(handle, std::min(deadline, now + kSignalCheckInterval), now);
    }
    const TimePoint start = std::exchange(now, Now());
    AddThreadWait(now - start);
    if (!handle.done() && PyErr_CheckSignals() != 0) throw py::error_already_set();
  }
  NotifyWaitObserver(/*is_start=*/false);
  return handle.done();
}

bool UsesOperands(const Handle& handle, const StreamSync* device) {
  if (!handle.done()) return true;
  if (device == nullptr) return false;
  if (device->is_followed()) return InUseUntilShutdown(handle);
  return !DeviceIsDone(handle, *device);
}

void KeepOperands(std::shared_ptr<Handle> handle, std::shared_ptr<StreamSync> device,
                  py::object operands) {
  Orphans().push_back({std::move(handle), std::move(operands), py::object(), std::move(device)});
}

void ReleaseFinishedOrphans() {
  // Destroyed last, because freeing a tensor may run Python code that re-enters this function.
  std::vector<Orphan> finished;
  auto& orphans = Orphans();
  bool device_is_busy = false;  // the GPU runs roughly in order: stop at the first busy event
  const auto is_open = [&](const Orphan& orphan) {
    if (!orphan.handle->done()) return true;
    if (orphan.device == nullptr) return false;
    device_is_busy = device_is_busy || !DeviceIsDone(*orphan.handle, *orphan.device);
    return device_is_busy;
  };
  const auto open = std::stable_partition(orphans.begin(), orphans.end(), is_open);
  std::move(open, orphans.end(), std::back_inserter(finished));
  orphans.erase(open, orphans.end());
}

BoundHandle::BoundHandle(std::shared_ptr<ProcessSet> set, std::shared_ptr<Handle> handle,
                         py::object input, py::object output, std::shared_ptr<StreamSync> device)
    : set_(std::move(set)),
      handle_(std::move(handle)),
      input_(std::move(input)),
      output_(std::move(output)),
      device_(std::move(device)) {
  if (!Orphans().empty()) ReleaseFinishedOrphans();
}

BoundHandle::~BoundHandle() {
  if (handle_ == nullptr) return;
  if (handle_->done() && !input_) return;  // Wait has released the tensors
  if (!UsesOperands(*handle_, device_.get())) return;
  Orphans().push_back(
      {std::move(handle_), std::move(input_), std::move(output_), std::move(device_)});
}

bool BoundHandle::IsDone() const {
  return handle_->done() && (device_ == nullptr || device_->IsPast(handle_->outcome().on_device));
}

std::optional<int> BoundHandle::gpu() const {
  return device_ == nullptr ? std::nullopt : std::optional(device_->index());
}

void BoundHandle::Wait(std::optional<double> timeout_seconds, py::handle result) {
  if (!handle_->done() && !WaitUntilDone(*set_, *handle_, DeadlineAfter(timeout_seconds))) {
    Raise(Error(StatusCode::kTimeout,
                "wait for '{}' timed out after {} s; the operation is still pending, wait again",
                handle_->name(), *timeout_seconds));
  }
  if (device_ != nullptr) {
    FollowOnStream();
    // After the first wait, only the caller has the outputs.
    if (!input_ && result && !device_->is_on_submitter()) RecordOnStream(result);
  }
  input_ = output_ = py::object();
  RaiseIfError(handle_->status());
}

// PyTorch's allocator assumes that a tensor is used only on the submitting stream, and reuses a
// freed tensor's memory for later work on that stream. The tensors therefore stay referenced until
// the submitting stream waits for the operation.
EventPool::Lease BoundHandle::FollowOnStream(const EventPool::Lease& known) {
  if (device_ == nullptr) return nullptr;
  const EventPool::Lease& event = handle_->outcome().on_device;
  const Result<StreamSync::Order> order = device_->Follow(event, known);
  if (!order) Raise(handle_->status().ok() ? order.error() : handle_->status());
  if (!input_) return event;  // already released
  if (*order == StreamSync::Order::kElsewhere) {
    RecordOnStream(input_);
    if (!output_.is(input_)) RecordOnStream(output_);
  }
  if (!device_->is_followed() || InUseUntilShutdown(*handle_)) {
    Orphans().push_back({handle_, input_, output_, device_});
  }
  return event;
}

}  // namespace hora::bindings
