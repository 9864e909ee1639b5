#include "simulated_device/simulated_device.h"

#include <algorithm>
#include <cstdlib>
#include <cstring>
#include <set>
#include <utility>
#include <vector>

#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/kernels/reduce/reduce.h"

namespace hora {
namespace {

// As in CUDA, this state is per thread and shared by all runtimes of the process.
thread_local int current_device = -1;
thread_local CaptureMode capture_mode = CaptureMode::kGlobal;

// All live SimulatedDevices, for fake libraries that have no pointer to one.
struct Registry {
  Mutex mutex;
  std::set<SimulatedDevice*> devices HORA_GUARDED_BY(mutex);
};
Registry& GetRegistry() {
  static auto* const registry = new Registry;  // never destroyed
  return *registry;
}

SimulatedStream& At(DeviceStream stream) {
  Check(stream.native != nullptr, "the simulated device has no default stream");
  return *static_cast<SimulatedStream*>(stream.native);
}

SimulatedEvent& At(DeviceEvent event) {
  Check(event.native != nullptr, "the event must not be null");
  return *static_cast<SimulatedEvent*>(event.native);
}

void CopySegment(const SegmentCopy& segment, const ElementCopy& element) {
  const DType dtype = element.dtype;
  if (element.scale == 1.0 && element.divisor == 1) {
    std::memmove(segment.to, segment.from, segment.elements * SizeOf(dtype));
    return;
  }
  Check(IsFloatingPoint(dtype) || dtype == DType::kFloat8E4M3FN || dtype == DType::kFloat8E5M2,
        "the CUDA plugin has a kernel that scales this dtype");
  const ReduceSpec spec{.dtype = dtype,
                        .op = element.divisor == 1 ? ReduceOp::kSum : ReduceOp::kAverage,
                        .prescale = element.scale,
                        .divisor = element.divisor};
  Reduce(spec, {&segment.from, 1}, {&segment.to, 1}, segment.elements);
}

}  // namespace

SimulatedDevice::SimulatedDevice(int devices) : devices_(devices) {
  Registry& registry = GetRegistry();
  const MutexLock lock(registry.mutex);
  registry.devices.insert(this);
}

SimulatedDevice::~SimulatedDevice() {
  {
    Registry& registry = GetRegistry();
    const MutexLock lock(registry.mutex);
    registry.devices.erase(this);
  }
  Check(alive_ == 0, "streams and events must be destroyed before the device");
}

std::string SimulatedDevice::description() const {
  return fmt::format("simulated, {} device(s)", devices_);
}

Status SimulatedDevice::Call(const char* what, int device) {
  if (device < 0 || device >= devices_) {
    return Error(StatusCode::kInvalidArgument, "{}: there is no device {}, only {}", what, device,
                 devices_);
  }
  const int left = calls_left_.load();
  if (left == 1) return Error(StatusCode::kInternal, "{}: device {} is lost", what, device);
  if (left > 1) --calls_left_;
  return Status::Ok();
}

Result<DeviceProperties> SimulatedDevice::GetProperties(int device) {
  if (Status status = Call("get properties", device); !status.ok()) return Fail(status);
  return DeviceProperties{.name = "simulated device",
                          .uuid = fmt::format("SIM-{}", device),
                          .compute_major = 9,
                          .memory_bytes = 1u << 30};
}

Status SimulatedDevice::MakeCurrent(int device) {
  Status status = Call("make current", device);
  if (status.ok()) current_device = device;
  return status;
}

Result<int> SimulatedDevice::Current() { return current_device; }

Result<DeviceStream> SimulatedDevice::CreateStream(int device, bool /*urgent*/) {
  if (Status status = Call("create a stream", device); !status.ok()) return Fail(status);
  ++alive_;
  return DeviceStream{new SimulatedStream(device)};
}

void SimulatedDevice::Destroy(DeviceStream stream) noexcept {
  if (stream.native == nullptr) return;
  delete static_cast<SimulatedStream*>(stream.native);
  --alive_;
}

Result<DeviceEvent> SimulatedDevice::CreateEvent(int device) {
  if (Status status = Call("create an event", device); !status.ok()) return Fail(status);
  ++alive_;
  return DeviceEvent{new SimulatedEvent(device)};
}

void SimulatedDevice::Destroy(DeviceEvent event) noexcept {
  if (event.native == nullptr) return;
  delete static_cast<SimulatedEvent*>(event.native);
  --alive_;
}

Status SimulatedDevice::Record(DeviceEvent event, DeviceStream stream) {
  if (Status status = Call("record", At(stream).device()); !status.ok()) return status;
  Check(At(event).device() == At(stream).device(), "an event must be recorded on its own device");
  At(event).Record(At(stream));
  return Status::Ok();
}

Status SimulatedDevice::Wait(DeviceStream stream, DeviceEvent event) {
  if (Status status = Call("wait", At(stream).device()); !status.ok()) return status;
  return At(event).EnqueueWait(At(stream));
}

Result<bool> SimulatedDevice::IsCapturing(DeviceStream stream) {
  if (Status status = Call("query capture status", At(stream).device()); !status.ok()) {
    return Fail(status);
  }
  return At(stream).capture() != nullptr;
}

CaptureMode SimulatedDevice::ExchangeCaptureMode(CaptureMode mode) noexcept {
  return std::exchange(capture_mode, mode);
}

Result<bool> SimulatedDevice::IsDone(DeviceEvent event) {
  if (Status status = Call("query", At(event).device()); !status.ok()) return Fail(status);
  return At(event).IsDone();
}

Status SimulatedDevice::Await(DeviceEvent event, TimePoint deadline) {
  if (Status status = Call("await", At(event).device()); !status.ok()) return status;
  const Result<bool> reached = At(event).AwaitUntil(deadline);
  if (!reached) return reached.error();
  if (*reached) return Status::Ok();
  return Error(StatusCode::kTimeout, "timed out waiting for an event on device {}",
               At(event).device());
}

Result<std::byte*> SimulatedDevice::AllocateDevice(int device, std::size_t bytes) {
  if (Status status = Call("allocate", device); !status.ok()) return Fail(status);
  if (Status status = CheckMemoryLimit(device, bytes); !status.ok()) return Fail(status);
  ++allocations_;
  ++allocated_device_;
  return static_cast<std::byte*>(std::aligned_alloc(256, (bytes + 255) / 256 * 256));
}

void SimulatedDevice::FreeDevice(std::byte* memory) noexcept {
  if (memory == nullptr) return;
  std::free(memory);
  --allocated_device_;
}

Result<std::byte*> SimulatedDevice::AllocateUnguarded(int device, std::size_t bytes) {
  if (Status status = CheckCaptures("allocate"); !status.ok()) return Fail(status);
  return AllocateDevice(device, bytes);
}

Status SimulatedDevice::CheckUnguardedAllocation(std::size_t bytes) {
  if (Status status = CheckCaptures("allocate"); !status.ok()) return status;
  return CheckMemoryLimit(current_device, bytes);
}

Status SimulatedDevice::CheckMemoryLimit(int device, std::size_t bytes) const {
  const int limited_device = limited_device_;
  const bool is_limited = limited_device == -1 || limited_device == device;
  if (bytes <= max_allocation_ || !is_limited) return Status::Ok();
  return Error(StatusCode::kResource, "allocate: device {} is out of memory", device);
}

Status SimulatedDevice::CheckCaptures(const char* what) {
  if (capture_mode == CaptureMode::kRelaxed) return Status::Ok();
  Status status;
  const MutexLock lock(captures_mutex_);
  for (const auto& [stream, capture] : captures_) {
    const bool is_own = capture.thread == std::this_thread::get_id();
    const bool conflicts =
        is_own ? capture.mode != CaptureMode::kRelaxed
               : capture.mode == CaptureMode::kGlobal && capture_mode == CaptureMode::kGlobal;
    if (!conflicts) continue;
    capture.recorded->Invalidate("an unsafe call was made during the capture");
    status = Error(StatusCode::kResource, "{}: not permitted while a stream is captured", what);
  }
  return status;
}

Result<std::byte*> SimulatedDevice::AllocatePinned(std::size_t bytes) {
  if (Status status = Call("pin", 0); !status.ok()) return Fail(status);
  ++allocations_;
  ++allocated_pinned_;
  if (bytes > largest_pinned_) largest_pinned_ = bytes;
  return static_cast<std::byte*>(std::aligned_alloc(256, (bytes + 255) / 256 * 256));
}

void SimulatedDevice::FreePinned(std::byte* memory) noexcept {
  if (memory == nullptr) return;
  std::free(memory);
  --allocated_pinned_;
}

Status SimulatedDevice::Copy(std::byte* to, const std::byte* from, std::size_t bytes,
                             DeviceStream stream) {
  if (Status status = Call("copy", At(stream).device()); !status.ok()) return status;
  At(stream).Enqueue([=] { std::memmove(to, from, bytes); });
  return Status::Ok();
}

Status SimulatedDevice::CopyMany(std::span<const SegmentCopy> segments, const ElementCopy& element,
                                 DeviceStream stream) {
  if (Status status = Call("copy", At(stream).device()); !status.ok()) return status;
  ++launches_;
  At(stream).Enqueue([owned = std::vector(segments.begin(), segments.end()), element] {
    for (const SegmentCopy& segment : owned) CopySegment(segment, element);
  });
  return Status::Ok();
}

Status SimulatedDevice::Fill(std::byte* to, std::span<const std::byte> element, std::uint64_t count,
                             DeviceStream stream) {
  if (Status status = Call("fill", At(stream).device()); !status.ok()) return status;
  ++launches_;
  At(stream).Enqueue([=, owned = std::vector(element.begin(), element.end())] {
    for (std::uint64_t i = 0; i < count; ++i) {
      std::memcpy(to + i * owned.size(), owned.data(), owned.size());
    }
  });
  return Status::Ok();
}

void SimulatedDevice::Hold(DeviceStream stream) { At(stream).SetHeld(true); }
void SimulatedDevice::Release(DeviceStream stream) { At(stream).SetHeld(false); }

void SimulatedDevice::BeginCapture(DeviceStream stream, CaptureMode mode) {
  Check(At(stream).capture() == nullptr, "the stream must not already be captured");
  auto capture = std::make_shared<SimulatedCapture>();
  At(stream).SetCapture(capture);
  const MutexLock lock(captures_mutex_);
  captures_[stream.native] = {std::move(capture), mode, std::this_thread::get_id()};
}

Result<SimulatedGraph> SimulatedDevice::EndCapture(DeviceStream stream) {
  CaptureRef capture;
  {
    const MutexLock lock(captures_mutex_);
    Check(captures_.contains(stream.native), "the capture must have begun on this stream");
    capture = std::move(captures_.extract(stream.native).mapped().recorded);
  }
  At(stream).SetCapture(nullptr);
  return capture->End(&At(stream));  // drops the last reference, which frees the other streams
}

void SimulatedDevice::Replay(const SimulatedGraph& graph, DeviceStream stream) {
  At(stream).Enqueue([graph] {
    for (const SimulatedWork& work : *graph) work();
  });
}

}  // namespace hora

extern "C" bool simulated_memory_permits(std::size_t bytes) {
  hora::Registry& registry = hora::GetRegistry();
  const hora::MutexLock lock(registry.mutex);
  bool permits = true;
  for (hora::SimulatedDevice* const device : registry.devices) {
    if (!device->CheckUnguardedAllocation(bytes).ok()) permits = false;
  }
  return permits;
}

extern "C" void simulated_stream_enqueue(void* stream, void (*work)(void*), void (*release)(void*),
                                         void* context) {
  hora::At(hora::DeviceStream{stream})
      .Enqueue([work, owned = std::shared_ptr<void>(context, release)] { work(owned.get()); });
}
