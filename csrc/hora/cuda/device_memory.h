// RAII owners and pools for device streams, events and memory.
#pragma once

#include <cstddef>
#include <functional>
#include <map>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "hora/base/mutex.h"
#include "hora/cuda/device_runtime.h"

namespace hora {

// Owns a stream and keeps its runtime alive. Move-only and thread-safe.
class OwnedStream {
 public:
  static Result<OwnedStream> Create(std::shared_ptr<DeviceRuntime> runtime, int device,
                                    bool urgent);

  DeviceStream get() const { return {native_.get()}; }

 private:
  struct Deleter {
    std::shared_ptr<DeviceRuntime> runtime;
    void operator()(void* native) const noexcept { runtime->Destroy(DeviceStream{native}); }
  };

  OwnedStream(std::shared_ptr<DeviceRuntime> runtime, DeviceStream stream)
      : native_(stream.native, Deleter{std::move(runtime)}) {}

  std::unique_ptr<void, Deleter> native_;
};

// Recycles the events of one device, because creating an event costs more than recording it.
// Thread-safe. Leases keep the pool alive.
class EventPool : public std::enable_shared_from_this<EventPool> {
 public:
  EventPool(std::shared_ptr<DeviceRuntime> runtime, int device);
  ~EventPool();

  // Copies of a lease share the event; the last copy returns it to the pool.
  using Lease = std::shared_ptr<const DeviceEvent>;
  Result<Lease> Take();

 private:
  const std::shared_ptr<DeviceRuntime> runtime_;
  const int device_;
  Mutex mutex_;
  std::vector<DeviceEvent> free_ HORA_GUARDED_BY(mutex_);
  std::size_t created_ HORA_GUARDED_BY(mutex_) = 0;
};

// Caches pinned memory in power-of-two sizes, because pinning costs about a millisecond per
// megabyte. The cache and the buffers in use together stay within `max_bytes`, unless Take exceeds
// it. Empties the cache if an allocation fails. Thread-safe. Buffers keep the pool alive.
class PinnedPool : public std::enable_shared_from_this<PinnedPool> {
 public:
  PinnedPool(std::shared_ptr<DeviceRuntime> runtime, std::size_t max_bytes);
  ~PinnedPool();

  struct Deleter {
    std::shared_ptr<PinnedPool> pool;
    std::size_t bytes = 0;
    void operator()(std::byte* memory) const noexcept;
  };
  using Buffer = std::unique_ptr<std::byte, Deleter>;  // 64-byte aligned at least
  Result<Buffer> Take(std::size_t bytes) { return Take(bytes, /*may_exceed=*/true); }
  // Returns null if the buffers in use leave no room within the limit.
  Result<Buffer> TryTake(std::size_t bytes) { return Take(bytes, /*may_exceed=*/false); }
  static std::size_t CapacityFor(std::size_t bytes);  // the size of such a buffer

  std::size_t kept_bytes() const;  // cached, not in use

 private:
  Result<Buffer> Take(std::size_t bytes, bool may_exceed);
  void EmptyCache() noexcept;

  const std::shared_ptr<DeviceRuntime> runtime_;
  const std::size_t max_bytes_;
  mutable Mutex mutex_;
  std::multimap<std::size_t, std::byte*> free_ HORA_GUARDED_BY(mutex_);
  std::size_t cached_bytes_ HORA_GUARDED_BY(mutex_) = 0;
  std::size_t used_bytes_ HORA_GUARDED_BY(mutex_) = 0;
};

// An allocator for one device. `free` must work even after all other objects are destroyed.
struct DeviceMemorySource {
  std::function<Result<std::byte*>(std::size_t bytes)> allocate;  // kResource: out of memory
  std::function<void(std::byte*)> free;

  static DeviceMemorySource FromRuntime(std::shared_ptr<DeviceRuntime> runtime, int device);
};

// Asks other allocators in this process to release cached device memory. May wait for the device,
// and may fail silently.
using ReclaimMemory = std::function<void()>;

// Blocks until the work on `stream` has finished. Returns kStalled after `timeout`, and the first
// error of `check`, which it polls.
Status DrainStream(DeviceRuntime& runtime, int device, DeviceStream stream, Duration timeout,
                   const std::function<Status()>& check);

// A device buffer that only grows. Not thread-safe. Freeing memory waits for the device, so growing
// at least doubles the size and keeps the old allocation. When memory is short, the buffer frees
// those, grows to exactly the requested size, and calls the optional `reclaim_memory` if necessary.
class DeviceBuffer {
 public:
  DeviceBuffer(DeviceMemorySource source, int device, ReclaimMemory reclaim_memory = {})
      : source_(std::move(source)), device_(device), reclaim_memory_(std::move(reclaim_memory)) {}
  DeviceBuffer(std::shared_ptr<DeviceRuntime> runtime, int device,
               ReclaimMemory reclaim_memory = {})
      : DeviceBuffer(DeviceMemorySource::FromRuntime(std::move(runtime), device), device,
                     std::move(reclaim_memory)) {}
  ~DeviceBuffer();  // all work that uses the buffer must have finished
  DeviceBuffer(const DeviceBuffer&) = delete;
  DeviceBuffer& operator=(const DeviceBuffer&) = delete;

  // Returns the first `bytes` of the buffer. Growing discards the contents. The optional
  // `before_free` must wait until the old allocations are unused. Returns its error, or kResource
  // if out of memory, which leaves the buffer empty.
  Result<std::span<std::byte>> Reserve(std::size_t bytes,
                                       const std::function<Status()>& before_free = {});
  // Returns the whole current allocation.
  std::span<std::byte> whole() const {
    return {bytes_ == 0 ? nullptr : allocations_.back(), bytes_};
  }

 private:
  void Free();
  Result<std::byte*> Allocate(std::size_t requested, std::size_t& allocated);

  const DeviceMemorySource source_;
  const int device_;
  const ReclaimMemory reclaim_memory_;
  std::vector<std::byte*> allocations_;  // the last one is current
  std::size_t bytes_ = 0;
};

}  // namespace hora
