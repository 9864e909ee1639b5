// The interface to a GPU runtime: devices, streams, events, memory and copies.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <string>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/status.h"
#include "hora/tensor/dtype.h"

namespace hora {

// Opaque handles (cudaStream_t, cudaEvent_t). The creator must destroy them.
struct DeviceStream {
  void* native = nullptr;  // null: the device's default stream
  friend bool operator==(const DeviceStream&, const DeviceStream&) = default;
};
// Events cannot be compared, because a pool gives a released event to another operation. Compare
// their leases (EventPool::Lease), which prevent that reuse.
struct DeviceEvent {
  void* native = nullptr;  // null: none
};

// Mirrors cudaStreamCaptureMode. An unsafe call, such as an allocation or an event query, fails
// during a conflicting graph capture and invalidates that capture. The calling thread's mode,
// kGlobal by default, selects which captures conflict.
enum class CaptureMode : std::int32_t {
  kGlobal = 0,       // this thread's captures, and other threads' global-mode captures
  kThreadLocal = 1,  // only this thread's captures
  kRelaxed = 2       // none
};

struct DeviceProperties {
  std::string name;  // "NVIDIA H200"
  std::string uuid;  // identifies the device or its MIG slice; the same in every process
  int compute_major = 0, compute_minor = 0;
  std::uint64_t memory_bytes = 0;
};

// One contiguous copy in a batch. `from` may equal `to`; otherwise no
// segment may overlap the destination of another. Any alignment works, and the copy
// uses 16-byte vectors if both addresses are congruent modulo 16.
struct SegmentCopy {
  const std::byte* from = nullptr;
  std::byte* to = nullptr;
  std::uint64_t elements = 0;
};

// The transformation of each copied element: a single-source reduction (kernels/reduce/reduce.h)
// with prescale = `scale`. Only the real floating-point dtypes that NCCL reduces can be scaled. If
// scale and divisor are 1, any dtype is copied bytewise.
struct ElementCopy {
  DType dtype = DType::kFloat32;
  double scale = 1.0;
  int divisor = 1;
};

// Represents all devices of one kind in this process. Thread-safe; the streams and events of a
// device may be used from any thread. Only Await and allocations block. Work on a stream runs in
// order. An error names the device and quotes the driver, and is kInternal if the device is lost.
// Only calls that enqueue work on a stream interact with graph captures.
class DeviceRuntime {
 public:
  virtual ~DeviceRuntime() = default;

  virtual std::string description() const = 0;  // "CUDA 13.0, driver 13.0"
  virtual int device_count() const = 0;
  virtual Result<DeviceProperties> GetProperties(int device) = 0;
  // Set and get the calling thread's device. Prefer DeviceGuard, which restores the previous one.
  virtual Status MakeCurrent(int device) = 0;
  virtual Result<int> Current() = 0;  // -1: the thread has used none yet

  // An `urgent` stream has high priority, if the device supports priorities.
  virtual Result<DeviceStream> CreateStream(int device, bool urgent) = 0;
  virtual void Destroy(DeviceStream stream) noexcept = 0;  // enqueued work still completes
  virtual Result<DeviceEvent> CreateEvent(int device) = 0;
  virtual void Destroy(DeviceEvent event) noexcept = 0;

  virtual Status Record(DeviceEvent event, DeviceStream stream) = 0;
  virtual Status Wait(DeviceStream stream, DeviceEvent event) = 0;  // does not block the caller
  // Returns whether work on the stream is being captured into a graph instead of executed. Events
  // cannot synchronize such a stream with anything outside the capture.
  virtual Result<bool> IsCapturing(DeviceStream stream) = 0;
  // Sets the calling thread's mode and returns the previous one. See CaptureModeGuard.
  virtual CaptureMode ExchangeCaptureMode(CaptureMode mode) noexcept = 0;
  virtual Result<bool> IsDone(DeviceEvent event) = 0;
  // Blocks until the event completes. Returns kTimeout at the deadline.
  virtual Status Await(DeviceEvent event, TimePoint deadline) = 0;

  // Pinned memory is page-locked host memory that a device can access directly.
  virtual Result<std::byte*> AllocateDevice(int device, std::size_t bytes) = 0;
  virtual void FreeDevice(std::byte* memory) noexcept = 0;
  virtual Result<std::byte*> AllocatePinned(std::size_t bytes) = 0;
  virtual void FreePinned(std::byte* memory) noexcept = 0;

  // Either side may be host memory. Both must stay valid until the stream has run the copy.
  virtual Status Copy(std::byte* to, const std::byte* from, std::size_t bytes,
                      DeviceStream stream) = 0;
  // Copies hundreds of device or pinned segments per launch. The list may be freed on return.
  virtual Status CopyMany(std::span<const SegmentCopy> segments, const ElementCopy& element,
                          DeviceStream stream) = 0;
  // Writes `count` copies of `element`, which has 1, 2, 4, 8 or 16 bytes.
  virtual Status Fill(std::byte* to, std::span<const std::byte> element, std::uint64_t count,
                      DeviceStream stream) = 0;
};

}  // namespace hora
