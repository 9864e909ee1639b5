#include "hora/collectives/staged/transfers.h"

#include <algorithm>
#include <chrono>
#include <utility>

#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/handoff.h"

namespace hora {
namespace {

// Interval between checks for an abort or urgent work while waiting for the device.
constexpr Duration kPollInterval = std::chrono::milliseconds(1);
// Timeout for draining the streams after a failure, which the device itself may have caused.
constexpr Duration kDrainTimeoutAfterFailure = std::chrono::seconds(1);
// From this size on, a separate copy-engine transfer is cheaper than a batched copy kernel.
constexpr std::uint64_t kLargeCopy = 64u << 10;

}  // namespace

Transfers::Transfers(std::shared_ptr<DeviceRuntime> runtime, int device,
                     std::shared_ptr<PinnedPool> pinned, const StagingOptions& options)
    : runtime_(std::move(runtime)),
      device_(device),
      pinned_(std::move(pinned)),
      options_(options),
      events_(std::make_shared<EventPool>(runtime_, device_)) {}

Transfers::~Transfers() {
  if (!to_host_) return;
  const TimePoint deadline =
      Now() + (failed_ ? std::min(kDrainTimeoutAfterFailure, options_.timeout)  //
                       : options_.timeout);
  const bool to_host_idle = Drain(to_host_->get(), deadline);
  const bool to_device_idle = Drain(to_device_->get(), deadline);
  if (to_host_idle && to_device_idle) return;
  // Leak the memory: the device could still write to it after it was reused.
  for (std::deque<StagingArea>* const areas : {&current_, &previous_}) {
    for (StagingArea& area : *areas) static_cast<void>(area.memory.release());
  }
  static_cast<void>(new OwnedStream(std::move(*to_host_)));
  static_cast<void>(new OwnedStream(std::move(*to_device_)));
}

// Returns whether the stream is known to be idle, which includes a lost device.
bool Transfers::Drain(DeviceStream stream, TimePoint deadline) noexcept {
  const Result<EventPool::Lease> end = events_->Take();
  Status status = end ? runtime_->Record(**end, stream) : end.error();
  if (status.ok()) status = runtime_->Await(**end, deadline);
  return status.ok() || status.code() == StatusCode::kInternal;
}

Status Transfers::CreateStreams() {
  Result<OwnedStream> to_host = OwnedStream::Create(runtime_, device_, /*urgent=*/true);
  if (!to_host) return to_host.error();
  Result<OwnedStream> to_device = OwnedStream::Create(runtime_, device_, /*urgent=*/true);
  if (!to_device) return to_device.error();
  to_host_ = std::move(*to_host);
  to_device_ = std::move(*to_device);
  return Status::Ok();
}

Status Transfers::BeginOperation(const CollectiveCall& call) {
  operation_ = ToString(call.params.kind);
  bytes_ = 0;
  for (const ByteStream& stream : call.outputs) bytes_ += stream.size();
  last_to_device_.reset();
  if (!to_host_) {
    if (Status status = CreateStreams(); !status.ok()) return WithContext(status);
  }
  while (!previous_.empty()) {
    const EventPool::Lease& used = previous_.front().used;
    const Result<bool> done = used ? runtime_->IsDone(*used) : true;
    if (!done) return WithContext(done.error());
    if (!*done) break;
    previous_.pop_front();
  }
  const Result<EventPool::Lease> ready = events_->Take();
  if (!ready) return WithContext(ready.error());
  Status status = runtime_->Record(**ready, call.stream);
  if (status.ok()) status = runtime_->Wait(to_host_->get(), **ready);
  if (status.ok()) status = runtime_->Wait(to_device_->get(), **ready);
  return WithContext(status);
}

Status Transfers::EndOperation(DeviceStream stream) {
  if (last_to_device_) {  // the device-to-host copies have already been awaited
    if (Status status = runtime_->Wait(stream, *last_to_device_); !status.ok())
      return WithContext(status);
  }
  for (const StagingArea& area : previous_) {
    if (Status status = Await(area); !status.ok()) return status;
  }
  previous_.clear();
  previous_.swap(current_);
  return Status::Ok();
}

void Transfers::Abandon(DeviceStream stream) noexcept {
  failed_ = true;
  if (!to_host_) return;
  for (const DeviceStream own : {to_host_->get(), to_device_->get()}) {
    const Result<EventPool::Lease> end = events_->Take();
    if (!end || !runtime_->Record(**end, own).ok()) return;  // the first error is reported
    if (!runtime_->Wait(stream, **end).ok()) return;
  }
}

Result<StagingArea*> Transfers::Take(std::size_t bytes) {
  StagingArea area;
  if (bytes != 0) {
    Result<PinnedPool::Buffer> memory = pinned_->Take(bytes);
    if (!memory) return Fail(WithContext(memory.error()));
    area.memory = std::move(*memory);
  }
  return &current_.emplace_back(std::move(area));
}

Status Transfers::CopyToHost(std::span<const SegmentCopy> copies, StagingArea& area) {
  if (copies.empty()) return Status::Ok();
  const Status status = area.used ? runtime_->Wait(to_host_->get(), *area.used) : Status::Ok();
  return WithContext(status.ok() ? Copy(copies, area, to_host_->get()) : status);
}

Status Transfers::CopyToDevice(std::span<const SegmentCopy> copies, StagingArea& area) {
  if (copies.empty()) return Status::Ok();
  Status status = Copy(copies, area, to_device_->get());
  if (status.ok()) last_to_device_ = area.used;
  return WithContext(status);
}

Status Transfers::Copy(std::span<const SegmentCopy> copies, StagingArea& area,
                       DeviceStream stream) {
  const bool batched = copies.size() > 1;
  small_.clear();
  for (const SegmentCopy& copy : copies) {
    if (batched && copy.elements < kLargeCopy) {
      small_.push_back(copy);
      continue;
    }
    Status status = runtime_->Copy(copy.to, copy.from, copy.elements, stream);
    if (!status.ok()) return status;
  }
  if (!small_.empty()) {
    Status status = runtime_->CopyMany(small_, {.dtype = DType::kUInt8}, stream);
    if (!status.ok()) return status;
  }
  Result<EventPool::Lease> used = events_->Take();
  if (!used) return used.error();
  if (Status status = runtime_->Record(**used, stream); !status.ok()) return status;
  area.used = std::move(*used);
  return Status::Ok();
}

Status Transfers::Await(const StagingArea& area) {
  if (!area.used) return Status::Ok();
  const TimePoint deadline = Now() + options_.timeout;
  while (true) {
    const TimePoint now = Now();
    Status status = runtime_->Await(*area.used, std::min(deadline, now + kPollInterval));
    if (status.ok()) return status;
    if (status.code() != StatusCode::kTimeout) return WithContext(status);
    HandOffIfDue();
    if (options_.abort_reason) {
      if (Status result = options_.abort_reason(); !result.ok()) return result;
    }
    if (options_.preemption.requested && options_.preemption.requested()) {
      if (Status result = options_.preemption.yield(); !result.ok()) return result;
    }
    if (now < deadline) continue;
    return WithContext(
        Error(StatusCode::kStalled,
              "timed out after {:.3g} s waiting for a copy; earlier work on the stream may never "
              "finish, for example a kernel that hangs or waits for another rank",
              Seconds(options_.timeout)));
  }
}

Status Transfers::WithContext(Status status) const {
  if (status.ok()) return status;
  const bool is_device_lost = status.code() == StatusCode::kInternal;
  return Error(
      status, "rank {}: {} of {} bytes staged through host memory, device {}: {}{}",
      options_.global_ranks.Of(options_.rank), operation_, bytes_, device_, status.message(),
      is_device_lost ? "; this process can no longer use the device: check the kernel log for "
                       "Xid errors, and restart the job"
                     : "");
}

}  // namespace hora
