#include "hora/collectives/staged/transfers.h"

#include <algorithm>
#include <chrono>
#include <utility>

#include "hora/base/check.h"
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
// Up to this number, small copies also use the copy engine, which needs no free multiprocessor.
constexpr std::ptrdiff_t kMaxUnbatchedCopies = 8;

}  // namespace

StagingTransfers::StagingTransfers(std::shared_ptr<DeviceRuntime> runtime, int device,
                                   std::shared_ptr<PinnedPool> pinned,
                                   const StagingOptions& options, std::size_t window_bytes)
    : runtime_(std::move(runtime)),
      device_(device),
      pinned_(std::move(pinned)),
      options_(options),
      window_bytes_(window_bytes),
      events_(std::make_shared<EventPool>(runtime_, device_)) {}

StagingTransfers::~StagingTransfers() {
  if (!to_host_) return;
  const TimePoint deadline =
      Now() + (failed_ ? std::min(kDrainTimeoutAfterFailure, options_.timeout)  //
                       : options_.timeout);
  const bool to_host_idle = Drain(to_host_->get(), deadline);
  const bool to_device_idle = Drain(to_device_->get(), deadline);
  if (to_host_idle && to_device_idle) return;
  // Leak the memory: the device could still write to it after it was reused.
  for (std::list<StagingArea>* const areas : {&taken_, &released_}) {
    for (StagingArea& area : *areas) static_cast<void>(area.memory.release());
  }
  static_cast<void>(new OwnedStream(std::move(*to_host_)));
  static_cast<void>(new OwnedStream(std::move(*to_device_)));
}

// Returns whether the stream is known to be idle, which includes a lost device.
bool StagingTransfers::Drain(DeviceStream stream, TimePoint deadline) noexcept {
  const Result<EventPool::Lease> end = events_->Take();
  Status status = end ? runtime_->Record(**end, stream) : end.error();
  if (status.ok()) status = runtime_->Await(**end, deadline);
  return status.ok() || status.code() == StatusCode::kInternal;
}

Status StagingTransfers::CreateStreams() {
  Result<OwnedStream> to_host = OwnedStream::Create(runtime_, device_, /*urgent=*/true);
  if (!to_host) return to_host.error();
  Result<OwnedStream> to_device = OwnedStream::Create(runtime_, device_, /*urgent=*/true);
  if (!to_device) return to_device.error();
  to_host_ = std::move(*to_host);
  to_device_ = std::move(*to_device);
  return Status::Ok();
}

DeviceStream StagingTransfers::StreamOf(Direction direction) const {
  return direction == Direction::kToHost ? to_host_->get() : to_device_->get();
}

void StagingTransfers::Describe(const CollectiveCall& call) {
  operation_ = ToString(call.params.kind);
  bytes_ = 0;
  for (const ByteStream& stream : call.outputs) bytes_ += stream.size();
}

Result<EventPool::Lease> StagingTransfers::Mark(DeviceStream stream) {
  if (!to_host_) {
    if (Status status = CreateStreams(); !status.ok()) return Fail(WithContext(status));
  }
  Result<EventPool::Lease> event = events_->Take();
  const Status status = event ? runtime_->Record(**event, stream) : event.error();
  if (!status.ok()) return Fail(WithContext(status));
  return event;
}

Status StagingTransfers::OrderAfter(Direction direction, std::span<const EventPool::Lease> events) {
  for (const EventPool::Lease& event : events) {
    if (Status status = OrderAfter(StreamOf(direction), event); !status.ok()) return status;
  }
  return Status::Ok();
}

Status StagingTransfers::OrderAfter(DeviceStream stream, const EventPool::Lease& event) {
  return event ? WithContext(runtime_->Wait(stream, *event)) : Status::Ok();
}

void StagingTransfers::Abandon(DeviceStream stream) noexcept {
  failed_ = true;
  if (!to_host_) return;
  for (const DeviceStream own : {to_host_->get(), to_device_->get()}) {
    const Result<EventPool::Lease> end = events_->Take();
    if (!end || !runtime_->Record(**end, own).ok()) return;  // the first error is reported
    if (!runtime_->Wait(stream, **end).ok()) return;
  }
}

// Prefers a released area, because the pool frees a buffer that exceeds its limit.
Result<StagingArea*> StagingTransfers::TryTake(std::size_t bytes, bool is_optional) {
  if (bytes == 0) return &taken_.emplace_back();
  const std::size_t capacity = PinnedPool::CapacityFor(bytes);
  for (; !released_.empty(); released_.pop_front()) {
    StagingArea& oldest = released_.front();
    const Result<bool> is_done = IsDone(oldest);
    if (!is_done) return Fail(is_done.error());
    if (!*is_done) break;
    if (oldest.memory.get_deleter().bytes == capacity) {
      oldest.used.reset();
      taken_.splice(taken_.end(), released_, released_.begin());
      return &oldest;
    }
    held_bytes_ -= oldest.memory.get_deleter().bytes;
  }
  const bool is_first = held_bytes_ == 0;
  if (!is_first && held_bytes_ + capacity > window_bytes_) return nullptr;
  Result<PinnedPool::Buffer> memory =
      is_first && !is_optional ? pinned_->Take(bytes) : pinned_->TryTake(bytes);
  if (!memory) return Fail(WithContext(memory.error()));
  if (*memory == nullptr) return nullptr;
  held_bytes_ += capacity;
  return &taken_.emplace_back(StagingArea{.memory = std::move(*memory)});
}

void StagingTransfers::Release(StagingArea& area) {
  const auto is_area = [&](const StagingArea& each) { return &each == &area; };
  const auto found = std::ranges::find_if(taken_, is_area);
  Check(found != taken_.end(), "a released area was taken");
  if (area.memory == nullptr) {
    taken_.erase(found);
  } else {
    released_.splice(released_.end(), taken_, found);
  }
}

Status StagingTransfers::Copy(Direction direction, std::span<const StagedRange> ranges,
                              StagingArea& area) {
  copies_.clear();
  for (const StagedRange& range : ranges) {
    std::byte* host = range.host.data();
    const std::byte* end = nullptr;  // of the previous segment, which an adjacent one extends
    range.device->ForEachSegment(range.offset, range.host.size(), [&](std::span<std::byte> part) {
      if (part.data() == end) {
        copies_.back().elements += part.size();
      } else if (direction == Direction::kToHost) {
        copies_.push_back({part.data(), host, part.size()});
      } else {
        copies_.push_back({host, part.data(), part.size()});
      }
      end = part.data() + part.size();
      host += part.size();
    });
  }
  if (copies_.empty()) return Status::Ok();
  if (Status status = Enqueue(StreamOf(direction)); !status.ok()) return WithContext(status);
  Result<EventPool::Lease> used = Mark(StreamOf(direction));
  if (!used) return used.error();
  area.used = std::move(*used);
  return Status::Ok();
}

Status StagingTransfers::Enqueue(DeviceStream stream) {
  const auto is_large = [](const SegmentCopy& copy) { return copy.elements >= kLargeCopy; };
  auto batched = std::partition(copies_.begin(), copies_.end(), is_large);
  if (copies_.end() - batched <= kMaxUnbatchedCopies) batched = copies_.end();
  for (const SegmentCopy& copy : std::span(copies_.begin(), batched)) {
    Status status = runtime_->Copy(copy.to, copy.from, copy.elements, stream);
    if (!status.ok()) return status;
  }
  if (batched == copies_.end()) return Status::Ok();
  return runtime_->CopyMany({batched, copies_.end()}, {.dtype = DType::kUInt8}, stream);
}

Status StagingTransfers::AbortReason() const {
  return options_.abort_reason ? options_.abort_reason() : Status::Ok();
}

Result<bool> StagingTransfers::IsDone(const StagingArea& area) {
  if (!area.used) return true;
  Result<bool> is_done = runtime_->IsDone(*area.used);
  if (!is_done) return Fail(WithContext(is_done.error()));
  if (Status status = AbortReason(); !status.ok()) return Fail(std::move(status));
  return is_done;
}

Result<bool> StagingTransfers::Await(const StagingArea& area,
                                     const std::function<bool()>& should_return) {
  if (!area.used) return true;
  const TimePoint deadline = Now() + options_.timeout;
  while (!should_return || !should_return()) {
    const TimePoint now = Now();
    const Status status = runtime_->Await(*area.used, std::min(deadline, now + kPollInterval));
    if (!status.ok() && status.code() != StatusCode::kTimeout) return Fail(WithContext(status));
    if (Status reason = AbortReason(); !reason.ok()) return Fail(std::move(reason));
    if (status.ok()) return true;
    HandOffIfDue();
    if (options_.preemption.requested && options_.preemption.requested()) {
      if (Status result = options_.preemption.yield(); !result.ok()) return Fail(std::move(result));
    }
    if (now < deadline) continue;
    return Fail(WithContext(
        Error(StatusCode::kStalled,
              "timed out after {:.3g} s waiting for a copy; earlier work on the stream may never "
              "finish, for example a kernel that hangs or waits for another rank",
              Seconds(options_.timeout))));
  }
  return false;
}

Status StagingTransfers::AwaitReleased(const std::function<bool()>& should_return) {
  Check(!released_.empty(), "a released area holds the memory for which a chunk waits");
  const Result<bool> is_done = Await(released_.front(), should_return);
  // Later queries of the event are unnecessary.
  if (is_done.value_or(false)) released_.front().used.reset();
  return is_done ? Status::Ok() : is_done.error();
}

Result<StagingArea*> StagingTransfers::AwaitArea(std::size_t bytes, bool is_optional) {
  while (true) {
    Result<StagingArea*> area = TryTake(bytes, is_optional);
    if (!area || *area != nullptr || released_.empty()) return area;
    if (Status status = AwaitReleased(); !status.ok()) return Fail(std::move(status));
  }
}

Status StagingTransfers::WithContext(Status status) const {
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
