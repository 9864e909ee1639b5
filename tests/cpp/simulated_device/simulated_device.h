// A DeviceRuntime without a GPU. Device memory is host memory, and each stream is a thread.
#pragma once

#include <atomic>
#include <map>
#include <memory>
#include <string>
#include <thread>

#include "hora/base/mutex.h"
#include "hora/cuda/device_runtime.h"
#include "simulated_device/simulated_stream.h"

namespace hora {

// Simulates `devices` GPUs and rejects what a driver would reject, such as recording an event on
// another device's stream. Tests can hold a stream to check that dependent work waits for it.
class SimulatedDevice final : public DeviceRuntime {
 public:
  explicit SimulatedDevice(int devices = 1);
  ~SimulatedDevice() override;  // aborts unless all streams and events were destroyed

  std::string description() const override;
  int device_count() const override { return devices_; }
  Result<DeviceProperties> GetProperties(int device) override;
  Status MakeCurrent(int device) override;
  Result<int> Current() override;

  Result<DeviceStream> CreateStream(int device, bool urgent) override;
  void Destroy(DeviceStream stream) noexcept override;
  Result<DeviceEvent> CreateEvent(int device) override;
  void Destroy(DeviceEvent event) noexcept override;
  Status Record(DeviceEvent event, DeviceStream stream) override;
  Status Wait(DeviceStream stream, DeviceEvent event) override;
  Result<bool> IsCapturing(DeviceStream stream) override;
  CaptureMode ExchangeCaptureMode(CaptureMode mode) noexcept override;
  Result<bool> IsDone(DeviceEvent event) override;
  Status Await(DeviceEvent event, TimePoint deadline) override;

  Result<std::byte*> AllocateDevice(int device, std::size_t bytes) override;
  void FreeDevice(std::byte* memory) noexcept override;
  Result<std::byte*> AllocatePinned(std::size_t bytes) override;
  void FreePinned(std::byte* memory) noexcept override;

  Status Copy(std::byte* to, const std::byte* from, std::size_t bytes,
              DeviceStream stream) override;
  Status CopyMany(std::span<const SegmentCopy> segments, const ElementCopy& element,
                  DeviceStream stream) override;
  Status Fill(std::byte* to, std::span<const std::byte> element, std::uint64_t count,
              DeviceStream stream) override;

  // Pauses the stream until Release.
  void Hold(DeviceStream stream);
  void Release(DeviceStream stream);

  // Work on a captured stream is recorded instead of run, as in a CUDA graph. A stream that waits
  // for an event of the capture joins it, and querying such an event from the host invalidates it.
  // `mode` selects which other calls invalidate it.
  void BeginCapture(DeviceStream stream, CaptureMode mode = CaptureMode::kGlobal);
  Result<SimulatedGraph> EndCapture(DeviceStream stream);
  void Replay(const SimulatedGraph& graph, DeviceStream stream);

  // Allocates like a library that uses no CaptureModeGuard: fails if the call conflicts with a
  // capture, and invalidates that capture.
  Result<std::byte*> AllocateUnguarded(int device, std::size_t bytes);
  // Runs the same checks on the current device, for a library that allocates its own memory.
  Status CheckUnguardedAllocation(std::size_t bytes);

  // Makes every call from the `count`-th on fail as if the device were lost. 0 disables this.
  void LoseAfter(int count) { calls_left_ = count; }
  // Makes allocations above `bytes` fail on `device`, or on all devices if it is -1.
  void LimitMemory(std::size_t bytes, int device = -1) {
    limited_device_ = device;
    max_allocation_ = bytes;
  }

  int launches() const { return launches_; }                          // calls of CopyMany and Fill
  int allocations() const { return allocations_; }                    // device and pinned, in total
  std::size_t allocated_device() const { return allocated_device_; }  // live allocations
  std::size_t allocated_pinned() const { return allocated_pinned_; }
  std::size_t largest_pinned() const { return largest_pinned_; }  // in bytes, of one thread's calls

 private:
  struct Capture {
    CaptureRef recorded;
    CaptureMode mode;
    std::thread::id thread;
  };

  Status Call(const char* what, int device);
  Status CheckCaptures(const char* what);
  Status CheckMemoryLimit(int device, std::size_t bytes) const;

  const int devices_;
  std::atomic<int> calls_left_{0};
  std::atomic<std::size_t> max_allocation_{SIZE_MAX};
  std::atomic<int> limited_device_{-1};
  std::atomic<int> launches_{0};
  std::atomic<int> allocations_{0};
  std::atomic<std::size_t> allocated_device_{0};
  std::atomic<std::size_t> allocated_pinned_{0};
  std::atomic<std::size_t> largest_pinned_{0};
  std::atomic<int> alive_{0};  // streams and events
  Mutex captures_mutex_;
  std::map<void*, Capture> captures_ HORA_GUARDED_BY(captures_mutex_);  // by origin stream
};

}  // namespace hora

// For fake libraries: returns whether CheckUnguardedAllocation passes on all simulated devices.
extern "C" __attribute__((visibility("default"))) bool simulated_memory_permits(std::size_t bytes);

// For fake libraries: enqueues `work(context)`, which runs again on every graph replay. Calls
// `release(context)` once the work can no longer run.
extern "C" __attribute__((visibility("default"))) void simulated_stream_enqueue(
    void* stream, void (*work)(void*), void (*release)(void*), void* context);
