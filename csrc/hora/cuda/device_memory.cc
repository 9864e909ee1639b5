#include "hora/cuda/device_memory.h"

#include <algorithm>
#include <bit>
#include <chrono>
#include <new>
#include <utility>

#include "hora/base/format.h"

namespace hora {

// --- OwnedStream ---------------------------------------------------------------------------------

Result<OwnedStream> OwnedStream::Create(std::shared_ptr<DeviceRuntime> runtime, int device,
                                        bool urgent) {
  const Result<DeviceStream> stream = runtime->CreateStream(device, urgent);
  if (!stream) return Fail(stream.error());
  return OwnedStream(std::move(runtime), *stream);
}

// --- EventPool -----------------------------------------------------------------------------------

EventPool::EventPool(std::shared_ptr<DeviceRuntime> runtime, int device)
    : runtime_(std::move(runtime)), device_(device) {}

EventPool::~EventPool() {
  for (const DeviceEvent event : free_) runtime_->Destroy(event);
}

Result<EventPool::Lease> EventPool::Take() {
  DeviceEvent event;
  {
    const MutexLock lock(mutex_);
    if (!free_.empty()) {
      event = free_.back();
      free_.pop_back();
    }
  }
  if (event.native == nullptr) {
    const Result<DeviceEvent> created = runtime_->CreateEvent(device_);
    if (!created) return Fail(created.error());
    event = *created;
    const MutexLock lock(mutex_);
    free_.reserve(++created_);  // so that returning an event never allocates
  }
  return Lease(new DeviceEvent(event), [pool = shared_from_this()](const DeviceEvent* lease) {
    const MutexLock lock(pool->mutex_);
    pool->free_.push_back(*lease);
    delete lease;
  });
}

// --- PinnedPool ----------------------------------------------------------------------------------

namespace {

constexpr std::size_t kMinPinnedBytes = 4096;
// Above this size, rounding up to a power of two would overflow.
constexpr std::size_t kMaxPinnedBytes = std::size_t{1} << 62;

}  // namespace

PinnedPool::PinnedPool(std::shared_ptr<DeviceRuntime> runtime, std::size_t max_bytes)
    : runtime_(std::move(runtime)), max_bytes_(max_bytes) {}

PinnedPool::~PinnedPool() { EmptyCache(); }

std::size_t PinnedPool::CapacityFor(std::size_t bytes) {
  return std::bit_ceil(std::clamp(bytes, kMinPinnedBytes, kMaxPinnedBytes));
}

Result<PinnedPool::Buffer> PinnedPool::Take(std::size_t bytes, bool may_exceed) {
  if (bytes > kMaxPinnedBytes) {
    return Fail(Error(StatusCode::kResource,
                      "out of memory: cannot allocate {} bytes of pinned memory", bytes));
  }
  const std::size_t size = CapacityFor(bytes);
  std::vector<std::byte*> evicted;
  {
    const MutexLock lock(mutex_);
    if (!may_exceed && used_bytes_ + size > max_bytes_) return Buffer();
    used_bytes_ += size;
    if (const auto found = free_.find(size); found != free_.end()) {
      cached_bytes_ -= size;
      return Buffer(free_.extract(found).mapped(), Deleter{shared_from_this(), size});
    }
    while (!free_.empty() && used_bytes_ + cached_bytes_ > max_bytes_) {
      const auto largest = free_.extract(std::prev(free_.end()));
      cached_bytes_ -= largest.key();
      evicted.push_back(largest.mapped());
    }
  }
  for (std::byte* const each : evicted) runtime_->FreePinned(each);
  Result<std::byte*> memory = runtime_->AllocatePinned(size);
  if (!memory) {  // cached buffers of other sizes may hold the memory
    EmptyCache();
    memory = runtime_->AllocatePinned(size);
  }
  if (memory) return Buffer(*memory, Deleter{shared_from_this(), size});
  const MutexLock lock(mutex_);
  used_bytes_ -= size;
  return Fail(memory.error());
}

void PinnedPool::Deleter::operator()(std::byte* memory) const noexcept {
  PinnedPool& owner = *pool;
  try {
    const MutexLock lock(owner.mutex_);
    owner.used_bytes_ -= bytes;
    if (bytes <= owner.max_bytes_ - owner.cached_bytes_) {
      owner.free_.emplace(bytes, memory);
      owner.cached_bytes_ += bytes;
      return;
    }
  } catch (const std::bad_alloc&) {  // free the buffer instead
  }
  owner.runtime_->FreePinned(memory);
}

void PinnedPool::EmptyCache() noexcept {
  std::multimap<std::size_t, std::byte*> dropped;
  {
    const MutexLock lock(mutex_);
    dropped.swap(free_);
    cached_bytes_ = 0;
  }
  for (const auto& [bytes, memory] : dropped) runtime_->FreePinned(memory);
}

std::size_t PinnedPool::kept_bytes() const {
  const MutexLock lock(mutex_);
  return cached_bytes_;
}

// --- DeviceBuffer --------------------------------------------------------------------------------

DeviceMemorySource DeviceMemorySource::FromRuntime(std::shared_ptr<DeviceRuntime> runtime,
                                                   int device) {
  DeviceRuntime* const owned = runtime.get();
  return {
      .allocate = [owned,
                   device](std::size_t bytes) { return owned->AllocateDevice(device, bytes); },
      .free = [runtime = std::move(runtime)](std::byte* memory) { runtime->FreeDevice(memory); }};
}

// The check after the last wait detects an abort that has released the stream.
Status DrainStream(DeviceRuntime& runtime, int device, DeviceStream stream, Duration timeout,
                   const std::function<Status()>& check) {
  constexpr Duration kCheckInterval = std::chrono::milliseconds(1);
  const Result<DeviceEvent> end = runtime.CreateEvent(device);
  if (!end) return end.error();
  const TimePoint began = Now();
  Status status = runtime.Record(*end, stream);
  for (bool is_done = false; status.ok() && !is_done;) {
    status = runtime.Await(*end, Now() + kCheckInterval);
    is_done = status.code() != StatusCode::kTimeout;
    if (status.ok() || !is_done) status = check();
    if (status.ok() && !is_done && Now() - began > timeout) {
      status =
          Error(StatusCode::kStalled,
                "cuda:{} has not finished its earlier work within {:.3g} s. A kernel hangs, or "
                "another rank has not enqueued an operation on its device",
                device, Seconds(timeout));
    }
  }
  runtime.Destroy(*end);
  return status;
}

DeviceBuffer::~DeviceBuffer() { Free(); }

void DeviceBuffer::Free() {
  for (std::byte* const each : std::exchange(allocations_, {})) source_.free(each);
  bytes_ = 0;
}

Result<std::span<std::byte>> DeviceBuffer::Reserve(std::size_t bytes,
                                                   const std::function<Status()>& before_free) {
  if (bytes <= bytes_) return whole().first(bytes);
  std::size_t grown = std::max(bytes, 2 * bytes_);
  Result<std::byte*> memory = source_.allocate(grown);
  if (!memory) {
    const Status status = before_free && bytes_ != 0 ? before_free() : Status::Ok();
    if (!status.ok()) return Fail(status);
    Free();
    memory = Allocate(bytes, grown);
  }
  if (!memory) return Fail(memory.error());
  allocations_.push_back(*memory);
  bytes_ = grown;
  return whole().first(bytes);
}

// Tries `allocated` bytes first. Retries only when out of memory, not when the device is lost.
Result<std::byte*> DeviceBuffer::Allocate(std::size_t requested, std::size_t& allocated) {
  Result<std::byte*> memory = source_.allocate(allocated);
  const auto out_of_memory = [&] {
    return !memory && memory.error().code() == StatusCode::kResource;
  };
  if (out_of_memory() && allocated != requested) memory = source_.allocate(allocated = requested);
  if (out_of_memory() && reclaim_memory_) {
    reclaim_memory_();
    memory = source_.allocate(requested);
  }
  if (!out_of_memory()) return memory;
  return Fail(
      Error(StatusCode::kResource,
            "out of memory: cannot allocate {1} bytes on cuda:{0} for the fusion buffer: {2}. Free "
            "GPU memory or lower HORA_FUSION_THRESHOLD_BYTES",
            device_, requested, memory.error().message()));
}

}  // namespace hora
