// A hora_cuda.so backed by simulated devices. SIMULATED_DEVICES sets their number (default 1), and
// processes with the same SIMULATED_BOARD see the same device UUIDs.
#include <cstdio>
#include <cstdlib>
#include <cstring>

#include "hora/cuda/cuda_abi.h"
#include "simulated_device/simulated_device.h"

namespace hora {
namespace {

SimulatedDevice& Devices() {
  static auto* devices = [] {  // never destroyed: streams may outlive it
    const char* count = std::getenv("SIMULATED_DEVICES");
    return new SimulatedDevice(count == nullptr ? 1 : std::atoi(count));
  }();
  return *devices;
}

int ToCError(const Status& status, hora_cuda_error* error) {
  if (status.ok()) return 0;
  std::snprintf(error->text, sizeof(error->text), "%s", status.message().c_str());
  error->lost = status.code() == StatusCode::kInternal ? 1 : 0;
  return 1;
}

template <class Value, class Put>
int ToCError(const Result<Value>& result, hora_cuda_error* error, Put put) {
  if (!result) return ToCError(result.error(), error);
  put(*result);
  return 0;
}

int Describe(char* text, std::size_t bytes, std::int32_t* devices, hora_cuda_error*) {
  std::snprintf(text, bytes, "%s", Devices().description().c_str());
  *devices = Devices().device_count();
  return 0;
}

int GetProperties(std::int32_t device, hora_cuda_properties* properties, hora_cuda_error* error) {
  return ToCError(Devices().GetProperties(device), error, [&](const DeviceProperties& found) {
    std::snprintf(properties->name, sizeof(properties->name), "%s", found.name.c_str());
    const char* board = std::getenv("SIMULATED_BOARD");
    std::snprintf(properties->uuid, sizeof(properties->uuid), "%s%s", found.uuid.c_str(),
                  board == nullptr ? "" : board);
    properties->compute_major = found.compute_major;
    properties->compute_minor = found.compute_minor;
    properties->memory_bytes = found.memory_bytes;
  });
}

int MakeCurrent(std::int32_t device, hora_cuda_error* error) {
  return ToCError(Devices().MakeCurrent(device), error);
}

int Current(std::int32_t* device, hora_cuda_error* error) {
  return ToCError(Devices().Current(), error, [&](int current) { *device = current; });
}

int CreateStream(std::int32_t device, std::int32_t urgent, void** stream, hora_cuda_error* error) {
  return ToCError(Devices().CreateStream(device, urgent != 0), error,
                  [&](DeviceStream created) { *stream = created.native; });
}
void DestroyStream(void* stream) { Devices().Destroy(DeviceStream{stream}); }

int CreateEvent(std::int32_t device, void** event, hora_cuda_error* error) {
  return ToCError(Devices().CreateEvent(device), error,
                  [&](DeviceEvent created) { *event = created.native; });
}
void DestroyEvent(void* event) { Devices().Destroy(DeviceEvent{event}); }

int Record(void* event, void* stream, hora_cuda_error* error) {
  return ToCError(Devices().Record(DeviceEvent{event}, DeviceStream{stream}), error);
}
int Wait(void* stream, void* event, hora_cuda_error* error) {
  return ToCError(Devices().Wait(DeviceStream{stream}, DeviceEvent{event}), error);
}
int IsCapturing(void* stream, std::int32_t* capturing, hora_cuda_error* error) {
  return ToCError(Devices().IsCapturing(DeviceStream{stream}), error,
                  [&](bool value) { *capturing = value ? 1 : 0; });
}
void ExchangeCaptureMode(std::int32_t* mode) {
  *mode = static_cast<std::int32_t>(Devices().ExchangeCaptureMode(static_cast<CaptureMode>(*mode)));
}
int IsDone(void* event, std::int32_t* done, hora_cuda_error* error) {
  return ToCError(Devices().IsDone(DeviceEvent{event}), error,
                  [&](bool value) { *done = value ? 1 : 0; });
}

int AllocateDevice(std::int32_t device, std::size_t bytes, void** memory, hora_cuda_error* error) {
  return ToCError(Devices().AllocateDevice(device, bytes), error,
                  [&](std::byte* found) { *memory = found; });
}
void FreeDevice(void* memory) { Devices().FreeDevice(static_cast<std::byte*>(memory)); }

int AllocatePinned(std::size_t bytes, void** memory, hora_cuda_error* error) {
  return ToCError(Devices().AllocatePinned(bytes), error,
                  [&](std::byte* found) { *memory = found; });
}
void FreePinned(void* memory) { Devices().FreePinned(static_cast<std::byte*>(memory)); }

int Copy(void* to, const void* from, std::size_t bytes, void* stream, hora_cuda_error* error) {
  return ToCError(Devices().Copy(static_cast<std::byte*>(to), static_cast<const std::byte*>(from),
                                 bytes, DeviceStream{stream}),
                  error);
}

int CopyMany(const hora_cuda_segment* segments, std::size_t count, const hora_cuda_element* element,
             void* stream, hora_cuda_error* error) {
  const ElementCopy what{.from = static_cast<DType>(element->from),
                         .to = static_cast<DType>(element->to),
                         .scale = element->scale,
                         .divisor = element->divisor};
  const std::span list(reinterpret_cast<const SegmentCopy*>(segments), count);
  return ToCError(Devices().CopyMany(list, what, DeviceStream{stream}), error);
}

int Fill(void* to, const void* element, std::size_t element_bytes, std::uint64_t count,
         void* stream, hora_cuda_error* error) {
  const std::span bytes(static_cast<const std::byte*>(element), element_bytes);
  return ToCError(Devices().Fill(static_cast<std::byte*>(to), bytes, count, DeviceStream{stream}),
                  error);
}

int Quantize(const void*, void*, std::uint64_t, const hora_cuda_blocks*, void*,
             hora_cuda_error* error) {
  return ToCError(
      Status(StatusCode::kResource, "the simulated device does not support quantization"), error);
}

constexpr hora_cuda kTable{.abi = HORA_CUDA_ABI,
                           .describe = &Describe,
                           .get_properties = &GetProperties,
                           .make_current = &MakeCurrent,
                           .current = &Current,
                           .create_stream = &CreateStream,
                           .destroy_stream = &DestroyStream,
                           .create_event = &CreateEvent,
                           .destroy_event = &DestroyEvent,
                           .record = &Record,
                           .wait = &Wait,
                           .is_capturing = &IsCapturing,
                           .exchange_capture_mode = &ExchangeCaptureMode,
                           .is_done = &IsDone,
                           .allocate_device = &AllocateDevice,
                           .free_device = &FreeDevice,
                           .allocate_pinned = &AllocatePinned,
                           .free_pinned = &FreePinned,
                           .copy = &Copy,
                           .copy_many = &CopyMany,
                           .fill = &Fill,
                           .quantize = &Quantize,
                           .dequantize = &Quantize};

}  // namespace
}  // namespace hora

#define HORA_EXPORT extern "C" __attribute__((visibility("default")))

HORA_EXPORT const hora_cuda* hora_cuda_get(void) { return &hora::kTable; }

// Entry points for Python tests (ctypes).

// Creates a stream. Returns null if the device does not exist.
HORA_EXPORT void* simulated_stream(int device) {
  const auto stream = hora::Devices().CreateStream(device, false);
  return stream ? stream->native : nullptr;
}
HORA_EXPORT void simulated_hold(void* stream) { hora::Devices().Hold(hora::DeviceStream{stream}); }
HORA_EXPORT void simulated_release(void* stream) {
  hora::Devices().Release(hora::DeviceStream{stream});
}
// Waits for all work on the stream. Returns false after ten seconds.
HORA_EXPORT bool simulated_synchronize(void* stream, int device) {
  hora::SimulatedDevice& devices = hora::Devices();
  const auto event = devices.CreateEvent(device);
  if (!event || !devices.Record(*event, hora::DeviceStream{stream}).ok()) return false;
  const auto deadline = hora::SteadyClock::Instance().Now() + std::chrono::seconds(10);
  const bool reached = devices.Await(*event, deadline).ok();
  devices.Destroy(*event);
  return reached;
}
// Returns an event that is recorded on the stream, or null. simulated_destroy_event frees it.
HORA_EXPORT void* simulated_record(void* stream, int device) {
  const auto event = hora::Devices().CreateEvent(device);
  return event && hora::Devices().Record(*event, hora::DeviceStream{stream}).ok() ? event->native
                                                                                  : nullptr;
}
HORA_EXPORT void simulated_destroy_event(void* event) {
  hora::Devices().Destroy(hora::DeviceEvent{event});
}
HORA_EXPORT bool simulated_wait(void* stream, void* event) {
  return hora::Devices().Wait(hora::DeviceStream{stream}, hora::DeviceEvent{event}).ok();
}
HORA_EXPORT bool simulated_query(void* event) {
  return hora::Devices().IsDone(hora::DeviceEvent{event}).value_or(false);
}
// Get and set the calling thread's device; -1 means none.
HORA_EXPORT int simulated_current(void) { return *hora::Devices().Current(); }
HORA_EXPORT void simulated_make_current(int device) {
  static_cast<void>(hora::Devices().MakeCurrent(device));
}
// simulated_end_capture discards the graph and returns whether it was valid.
HORA_EXPORT void simulated_begin_capture(void* stream) {
  hora::Devices().BeginCapture(hora::DeviceStream{stream});
}
HORA_EXPORT bool simulated_end_capture(void* stream) {
  return hora::Devices().EndCapture(hora::DeviceStream{stream}).has_value();
}
// Returns the number of live device allocations.
HORA_EXPORT std::size_t simulated_allocations(void) { return hora::Devices().allocated_device(); }
// Makes allocations above `bytes` fail.
HORA_EXPORT void simulated_limit_memory(std::size_t bytes) { hora::Devices().LimitMemory(bytes); }
HORA_EXPORT void simulated_lose_after(int calls) { hora::Devices().LoseAfter(calls); }
