// Serializes the NCCL operations of all communicators on one GPU (docs/adr, "launch order").
#pragma once

#include <condition_variable>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <string>

#include "hora/base/clock.h"
#include "hora/base/mutex.h"
#include "hora/base/result.h"
#include "hora/cuda/device_memory.h"
#include "hora/cuda/device_runtime.h"

namespace hora {

// The right to launch NCCL operations on one GPU. A process set holds the lock exclusively.
// *External* launches, which PyTorch's NCCL backend makes, share it, and their operations keep
// process sets out until they have completed on the device. Thread-safe. Methods block at most
// until their deadline.
class LaunchLock : public std::enable_shared_from_this<LaunchLock> {
 public:
  enum class State { kAvailable, kHeld, kExternalPending };

  // Returns this process's lock for the GPU with this GpuIdentity.
  static std::shared_ptr<LaunchLock> Of(const std::string& gpu);

  // Waits until Acquire would succeed. Fails only if the device does.
  Status AwaitAvailable(DeviceRuntime& runtime, TimePoint deadline);
  // Takes the lock and returns kAvailable, or returns the obstacle. Waits only for a holder of
  // lower priority, so that one of several competing sets gets the locks of all its ranks. Only
  // AwaitAvailable detects that external operations have completed.
  State Acquire(std::uint64_t priority, TimePoint deadline);
  // `last` follows the holder's operations on its stream; null if it has launched none.
  void Release(EventPool::Lease last);

  // Keeps everyone but the process set with this priority out while the result exists, so that the
  // set can launch without asking its other ranks. Returns null if the lock has other users.
  std::shared_ptr<void> Reserve(std::uint64_t priority);

  // Returns false if a process set still holds or reserves the lock at the deadline.
  bool BeginExternal(TimePoint deadline);
  // `done` follows the external operation on the device; null if none was launched.
  void EndExternal(DeviceRuntime& runtime, EventPool::Lease done);

  // Makes `stream` wait for the last operation of any process set. Requires the lock.
  Status OrderAfterLastLaunch(DeviceRuntime& runtime, DeviceStream stream);

 private:
  bool IsReservedAgainst(std::uint64_t priority) const HORA_REQUIRES(mutex_);

  Mutex mutex_;
  std::condition_variable changed_;
  std::optional<std::uint64_t> holder_ HORA_GUARDED_BY(mutex_);  // its priority
  std::uint64_t reserved_for_ HORA_GUARDED_BY(mutex_) = 0;
  int reservations_ HORA_GUARDED_BY(mutex_) = 0;
  bool has_external_user_ HORA_GUARDED_BY(mutex_) = false;
  EventPool::Lease last_ HORA_GUARDED_BY(mutex_);
  int external_launches_ HORA_GUARDED_BY(mutex_) = 0;  // between BeginExternal and EndExternal
  std::deque<EventPool::Lease> external_events_ HORA_GUARDED_BY(mutex_);
};

}  // namespace hora
