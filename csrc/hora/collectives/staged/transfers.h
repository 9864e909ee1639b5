// Concurrent device-to-host and host-to-device copies for the staged backend.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <list>
#include <memory>
#include <optional>
#include <span>
#include <string_view>
#include <vector>

#include "hora/collectives/collective_backend.h"
#include "hora/collectives/staged/staging_options.h"
#include "hora/cuda/device_memory.h"

namespace hora {

// A pinned buffer and an event that marks the device's last use of it.
struct StagingArea {
  PinnedPool::Buffer memory;  // null if the size is 0
  EventPool::Lease used;      // null if the device has not used the buffer
};

// A range of pinned memory, and the bytes of a device stream from `offset` on that it holds.
struct StagedRange {
  ByteStream* device = nullptr;
  std::uint64_t offset = 0;
  std::span<std::byte> host;
};

// Owns one stream per direction, the areas that are taken, and the released ones that the device
// may still read. Not thread-safe. Only the methods whose names begin with Await block, as
// StagedBackend describes. Errors name the rank, device and operation.
class StagingTransfers {
 public:
  enum class Direction : std::uint8_t { kToHost, kToDevice };

  // The areas hold at most `window_bytes`, unless there is only one.
  StagingTransfers(std::shared_ptr<DeviceRuntime> runtime, int device,
                   std::shared_ptr<PinnedPool> pinned, const StagingOptions& options,
                   std::size_t window_bytes);
  // Waits for all copies. On timeout, leaks the streams and memory, which may still be in use.
  ~StagingTransfers();

  // Sets the operation that later errors name.
  void Describe(const CollectiveCall& call);
  // Returns an event that follows the work on `stream`. Must precede the first copy.
  Result<EventPool::Lease> Mark(DeviceStream stream);
  // Makes the later copies in one direction wait for the events.
  Status OrderAfter(Direction direction, std::span<const EventPool::Lease> events);
  // Makes `stream` wait for `event`, which may be null.
  Status OrderAfter(DeviceStream stream, const EventPool::Lease& event);
  // After a failure, makes `stream` wait for the copies in flight, if the device still works.
  void Abandon(DeviceStream stream) noexcept;

  // Returns an area that is valid until Release, or null if the window or the pool is full. If
  // there is no other area, exceeds the pool's limit unless `is_optional`.
  Result<StagingArea*> TryTake(std::size_t bytes, bool is_optional = false);
  void Release(StagingArea& area);
  // Enqueues the copies between an area and the device. No-op if the ranges are empty. Before a
  // copy to the device, the area's earlier copy must be done.
  Status Copy(Direction direction, std::span<const StagedRange> ranges, StagingArea& area);

  // Returns whether the host may read and write the area. Fails if the group is aborted, because
  // the abort of NCCL releases a copy whose source has no result.
  Result<bool> IsDone(const StagingArea& area);
  // Waits until IsDone. Returns false earlier if the optional `should_return` does.
  Result<bool> Await(const StagingArea& area, const std::function<bool()>& should_return = {});
  // Waits for the oldest released area, after which TryTake may succeed. No area may be taken.
  Status AwaitReleased(const std::function<bool()>& should_return = {});
  // As TryTake, but waits for the released areas if necessary. No area may be taken.
  Result<StagingArea*> AwaitArea(std::size_t bytes, bool is_optional = false);

 private:
  Status CreateStreams();
  DeviceStream StreamOf(Direction direction) const;
  Status Enqueue(DeviceStream stream);
  Status AbortReason() const;
  bool Drain(DeviceStream stream, TimePoint deadline) noexcept;
  Status WithContext(Status status) const;  // adds the rank, operation and device to an error

  const std::shared_ptr<DeviceRuntime> runtime_;
  const int device_;
  const std::shared_ptr<PinnedPool> pinned_;
  const StagingOptions& options_;
  const std::size_t window_bytes_;
  const std::shared_ptr<EventPool> events_;

  std::string_view operation_;  // name of the current operation
  std::uint64_t bytes_ = 0;
  std::list<StagingArea> taken_, released_;  // oldest first
  std::size_t held_bytes_ = 0;               // by both lists
  bool failed_ = false;

  // Declared after the areas, so that the streams are destroyed before the memory is released.
  std::optional<OwnedStream> to_host_, to_device_;
  std::vector<SegmentCopy> copies_;  // reused by Copy to avoid allocations; `elements` are bytes
};

}  // namespace hora
