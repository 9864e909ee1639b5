// Concurrent device-to-host and host-to-device copies for the staged backend.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <span>
#include <string_view>
#include <vector>

#include "hora/collectives/staged/staged_backend.h"
#include "hora/cuda/device_memory.h"

namespace hora {

// A pinned buffer and an event that marks the device's last use of it.
struct StagingArea {
  PinnedPool::Buffer memory;  // null if the size is 0
  EventPool::Lease used;      // null if the device has not used the buffer
};

// Owns one stream per direction, the areas of the current operation, and those of the previous
// operation that the device still uses. The host is never more than one operation ahead.
//
// Not thread-safe. Only Await and EndOperation block, as StagedBackend describes. Errors name the
// rank, device and operation. All copies are byte copies, so their `elements` are bytes.
class Transfers {
 public:
  Transfers(std::shared_ptr<DeviceRuntime> runtime, int device, std::shared_ptr<PinnedPool> pinned,
            const StagingOptions& options);
  // Waits for all copies. On timeout, leaks the streams and memory, which may still be in use.
  ~Transfers();

  // Starts an operation. Later copies run after the work already on call.stream.
  Status BeginOperation(const CollectiveCall& call);
  // Makes `stream` wait for all host-to-device copies.
  Status EndOperation(DeviceStream stream);
  // After a failure, makes `stream` wait for the copies in flight, if the device still works.
  void Abandon(DeviceStream stream) noexcept;

  // Returns an area that stays valid until the end of the operation.
  Result<StagingArea*> Take(std::size_t bytes);
  // Enqueues the copies after the area's previous use. No-op if `copies` is empty.
  Status CopyToHost(std::span<const SegmentCopy> copies, StagingArea& area);
  Status CopyToDevice(std::span<const SegmentCopy> copies, StagingArea& area);  // call Await first
  // Waits until the host may read and write the area.
  Status Await(const StagingArea& area);

 private:
  Status CreateStreams();
  Status Copy(std::span<const SegmentCopy> copies, StagingArea& area, DeviceStream stream);
  bool Drain(DeviceStream stream, TimePoint deadline) noexcept;
  Status WithContext(Status status) const;  // adds the rank, operation and device to an error

  const std::shared_ptr<DeviceRuntime> runtime_;
  const int device_;
  const std::shared_ptr<PinnedPool> pinned_;
  const StagingOptions& options_;
  const std::shared_ptr<EventPool> events_;

  std::string_view operation_;  // name of the current operation
  std::uint64_t bytes_ = 0;
  std::deque<StagingArea> current_, previous_;
  EventPool::Lease last_to_device_;  // within the current operation
  bool failed_ = false;

  // Declared after the areas, so that the streams are destroyed before the memory is released.
  std::optional<OwnedStream> to_host_, to_device_;
  std::vector<SegmentCopy> small_;  // reused by Copy to avoid allocations
};

}  // namespace hora
