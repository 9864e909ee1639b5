// The plugin's function table: thin wrappers of the CUDA runtime that add context to errors.
#include <cuda_runtime_api.h>

#include <algorithm>
#include <cstdio>
#include <vector>

#include "hora/base/mutex.h"
#include "hora/cuda/plugin/architectures.h"
#include "hora/cuda/plugin/device_guard.h"
#include "hora/cuda/plugin/entry_points.h"

#ifndef HORA_CUDA_ARCHITECTURES  // a test that has no kernels
#define HORA_CUDA_ARCHITECTURES ""
#endif

namespace hora {
namespace {

// Returns whether the error is sticky: every later call of this process on the device fails.
bool IsLost(cudaError_t code) {
  switch (code) {
    case cudaErrorIllegalAddress:
    case cudaErrorLaunchTimeout:
    case cudaErrorAssert:
    case cudaErrorHardwareStackError:
    case cudaErrorIllegalInstruction:
    case cudaErrorMisalignedAddress:
    case cudaErrorInvalidAddressSpace:
    case cudaErrorInvalidPc:
    case cudaErrorLaunchFailure:
    case cudaErrorECCUncorrectable:
    case cudaErrorNvlinkUncorrectable:
    case cudaErrorContextIsDestroyed:
    case cudaErrorTensorMemoryLeak:
    case cudaErrorContained:
    case cudaErrorExternalDevice:
    case cudaErrorUnknown:
      return true;
    default:
      return false;
  }
}

// While any thread captures a graph, allocations, queries and waits fail on all threads and
// invalidate the capture. The plugin's calls are unrelated to the capture, so they use relaxed
// mode. Calls that only enqueue work or create an object need no guard.
class RelaxedCaptureGuard {
 public:
  RelaxedCaptureGuard() { cudaThreadExchangeStreamCaptureMode(&mode_); }
  ~RelaxedCaptureGuard() { cudaThreadExchangeStreamCaptureMode(&mode_); }
  RelaxedCaptureGuard(const RelaxedCaptureGuard&) = delete;
  RelaxedCaptureGuard& operator=(const RelaxedCaptureGuard&) = delete;

 private:
  cudaStreamCaptureMode mode_ = cudaStreamCaptureModeRelaxed;
};

int Describe(char* text, std::size_t bytes, std::int32_t* devices, hora_cuda_error* error) {
  int runtime = 0, driver = 0;
  cudaRuntimeGetVersion(&runtime);
  cudaDriverGetVersion(&driver);
  std::snprintf(text, bytes, "CUDA %d.%d, driver %d.%d", runtime / 1000, runtime / 10 % 100,
                driver / 1000, driver / 10 % 100);
  *devices = 0;
  if (driver == 0) return ReportInvalidArgument("there is no NVIDIA driver on this host", error);
  if (runtime >= 13000 && driver < 13000) {
    return ReportInvalidArgument(
        "hora was built for CUDA 13, which needs NVIDIA driver 580 or newer. Update the driver or, "
        "with driver 530 or newer, reinstall hora with nvcc 12.8 or 12.9 on the PATH or in "
        "CUDA_HOME",
        error);
  }
  if (driver < 12010) {  // earlier drivers limit the arguments of a kernel to 4 KB
    return ReportInvalidArgument("hora needs NVIDIA driver 530 or newer", error);
  }
  int count = 0;
  const cudaError_t code = cudaGetDeviceCount(&count);
  *devices = count;
  return ReportCudaError(code, "count the devices", error);
}

int GetProperties(std::int32_t device, hora_cuda_properties* properties, hora_cuda_error* error) {
  cudaDeviceProp found{};
  const cudaError_t code = cudaGetDeviceProperties(&found, device);
  if (code != cudaSuccess) return ReportCudaError(code, "get the device properties", error);
  std::snprintf(properties->name, sizeof(properties->name), "%s", found.name);
  std::size_t at =
      static_cast<std::size_t>(std::snprintf(properties->uuid, sizeof(properties->uuid), "GPU"));
  for (int i = 0; i < 16; ++i) {  // 8-4-4-4-12 digits
    const bool starts_group = i == 0 || i == 4 || i == 6 || i == 8 || i == 10;
    at += static_cast<std::size_t>(std::snprintf(
        properties->uuid + at, sizeof(properties->uuid) - at, starts_group ? "-%02x" : "%02x",
        static_cast<unsigned>(static_cast<unsigned char>(found.uuid.bytes[i]))));
  }
  properties->compute_major = found.major;
  properties->compute_minor = found.minor;
  properties->memory_bytes = found.totalGlobalMem;
  return 0;
}

int MakeCurrent(std::int32_t device, hora_cuda_error* error) {
  ContextGuard::Of(device);  // records the device as one that this process uses
  return ReportCudaError(cudaSetDevice(device), "make a device current", error);
}

int Current(std::int32_t* device, hora_cuda_error*) {
  *device = ContextGuard::Current();
  return 0;
}

// --- Streams and events --------------------------------------------------------------------------

// Streams are reused and never destroyed. PyTorch's caching allocator ties memory to the stream on
// which an output was allocated, and accesses that stream when it empties its cache.
class StreamPool {
 public:
  // Returns a free stream of this kind, or null.
  void* Take(std::int32_t device, bool urgent) {
    const MutexLock lock(mutex_);
    const auto found = std::find_if(streams_.begin(), streams_.end(), [&](const Stream& stream) {
      return stream.is_free && stream.device == device && stream.urgent == urgent;
    });
    if (found == streams_.end()) return nullptr;
    found->is_free = false;
    return found->native;
  }
  void Add(void* native, std::int32_t device, bool urgent) {
    const MutexLock lock(mutex_);
    streams_.push_back({native, device, urgent, false});
  }
  void Release(void* native) {
    const MutexLock lock(mutex_);
    for (Stream& stream : streams_) stream.is_free = stream.is_free || stream.native == native;
  }

 private:
  struct Stream {
    void* native;
    std::int32_t device;
    bool urgent;
    bool is_free;
  };
  Mutex mutex_;
  std::vector<Stream> streams_ HORA_GUARDED_BY(mutex_);
};

StreamPool& GlobalStreamPool() {
  static auto* const streams = new StreamPool();  // never destroyed
  return *streams;
}

int CheckArchitecture(std::int32_t device, hora_cuda_error* error) {
  hora_cuda_properties gpu{};
  if (const int code = GetProperties(device, &gpu, error); code != 0) return code;
  if (HasKernelsFor(HORA_CUDA_ARCHITECTURES, gpu.compute_major, gpu.compute_minor)) return 0;
  char fix[128] = "hora needs 7.0 or newer";
  if (gpu.compute_major >= 7) {
    std::snprintf(fix, sizeof(fix),
                  "Reinstall hora with an nvcc whose --list-gpu-code includes sm_%d%d",
                  gpu.compute_major, gpu.compute_minor);
  }
  char why[sizeof(error->text)];
  std::snprintf(why, sizeof(why),
                "%.60s has compute capability %d.%d, but hora's kernels are built for %.200s. %s",
                gpu.name, gpu.compute_major, gpu.compute_minor, HORA_CUDA_ARCHITECTURES, fix);
  return ReportInvalidArgument(why, error);
}

// A process set creates its stream before it uses a GPU, so this rejects a GPU without kernels.
int CreateStream(std::int32_t device, std::int32_t urgent, void** stream, hora_cuda_error* error) {
  *stream = GlobalStreamPool().Take(device, urgent != 0);
  if (*stream != nullptr) return 0;
  if (const int code = CheckArchitecture(device, error); code != 0) return code;
  const ContextGuard guard = ContextGuard::Of(device);
  auto code = static_cast<cudaError_t>(guard.error());
  int least = 0, greatest = 0;
  if (code == cudaSuccess) code = cudaDeviceGetStreamPriorityRange(&least, &greatest);
  cudaStream_t created = nullptr;
  if (code == cudaSuccess) {
    // Non-urgent streams get CUDA's default priority, 0, which may be higher than `least`.
    code = cudaStreamCreateWithPriority(&created, cudaStreamNonBlocking, urgent ? greatest : 0);
  }
  *stream = created;
  if (code == cudaSuccess) GlobalStreamPool().Add(created, device, urgent != 0);
  return ReportCudaError(code, "create a stream", error);
}

void DestroyStream(void* stream) {
  if (stream != nullptr) GlobalStreamPool().Release(stream);
}

int CreateEvent(std::int32_t device, void** event, hora_cuda_error* error) {
  const ContextGuard guard = ContextGuard::Of(device);
  auto code = static_cast<cudaError_t>(guard.error());
  cudaEvent_t created = nullptr;
  if (code == cudaSuccess) code = cudaEventCreateWithFlags(&created, cudaEventDisableTiming);
  *event = created;
  return ReportCudaError(code, "create an event", error);
}

void DestroyEvent(void* event) {
  if (event == nullptr) return;
  const ContextGuard guard = ContextGuard::Any();
  cudaEventDestroy(static_cast<cudaEvent_t>(event));
}

int Record(void* event, void* stream, hora_cuda_error* error) {
  const ContextGuard guard =
      stream == nullptr ? ContextGuard::OfStream(stream) : ContextGuard::Any();
  return ReportCudaError(
      cudaEventRecord(static_cast<cudaEvent_t>(event), static_cast<cudaStream_t>(stream)),
      "record an event", error);
}

int Wait(void* stream, void* event, hora_cuda_error* error) {
  const ContextGuard guard =
      stream == nullptr ? ContextGuard::OfStream(stream) : ContextGuard::Any();
  return ReportCudaError(
      cudaStreamWaitEvent(static_cast<cudaStream_t>(stream), static_cast<cudaEvent_t>(event), 0),
      "make a stream wait for an event", error);
}

int IsCapturing(void* stream, std::int32_t* capturing, hora_cuda_error* error) {
  *capturing = 0;
  // The default stream is never captured, and querying it during another capture is an error.
  if (stream == nullptr || stream == cudaStreamLegacy) return 0;
  const ContextGuard guard = ContextGuard::Any();
  cudaStreamCaptureStatus status = cudaStreamCaptureStatusNone;
  const cudaError_t code = cudaStreamIsCapturing(static_cast<cudaStream_t>(stream), &status);
  *capturing = status != cudaStreamCaptureStatusNone;
  return ReportCudaError(code, "query the capture status of a stream", error);
}

void ExchangeCaptureMode(std::int32_t* mode) {
  const ContextGuard guard = ContextGuard::Any();
  auto exchanged = static_cast<cudaStreamCaptureMode>(*mode);
  cudaThreadExchangeStreamCaptureMode(&exchanged);
  *mode = static_cast<std::int32_t>(exchanged);
}

int IsDone(void* event, std::int32_t* done, hora_cuda_error* error) {
  const ContextGuard guard = ContextGuard::Any();
  const RelaxedCaptureGuard relaxed;
  const cudaError_t code = cudaEventQuery(static_cast<cudaEvent_t>(event));
  *done = code == cudaSuccess;
  if (code == cudaErrorNotReady) return 0;
  return ReportCudaError(code, "query an event", error);
}

// --- Memory --------------------------------------------------------------------------------------

int AllocateDevice(std::int32_t device, std::size_t bytes, void** memory, hora_cuda_error* error) {
  const ContextGuard guard = ContextGuard::Of(device);
  const RelaxedCaptureGuard relaxed;
  auto code = static_cast<cudaError_t>(guard.error());
  *memory = nullptr;
  if (code == cudaSuccess) code = cudaMalloc(memory, bytes);
  return ReportCudaError(code, "allocate device memory", error);
}

void FreeDevice(void* memory) {
  const ContextGuard guard = ContextGuard::Any();
  const RelaxedCaptureGuard relaxed;
  cudaFree(memory);
}

int AllocatePinned(std::size_t bytes, void** memory, hora_cuda_error* error) {
  const ContextGuard guard = ContextGuard::Any();
  const RelaxedCaptureGuard relaxed;
  *memory = nullptr;
  return ReportCudaError(cudaHostAlloc(memory, bytes, cudaHostAllocPortable),
                         "allocate pinned memory", error);
}

void FreePinned(void* memory) {
  const ContextGuard guard = ContextGuard::Any();
  const RelaxedCaptureGuard relaxed;
  cudaFreeHost(memory);
}

int Copy(void* to, const void* from, std::size_t bytes, void* stream, hora_cuda_error* error) {
  const ContextGuard guard = ContextGuard::OfStream(stream);
  return ReportCudaError(
      cudaMemcpyAsync(to, from, bytes, cudaMemcpyDefault, static_cast<cudaStream_t>(stream)),
      "copy", error);
}

constexpr hora_cuda kTable{
    .abi = HORA_CUDA_ABI,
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
};

}  // namespace

int ReportCudaError(int code, const char* what, hora_cuda_error* error) {
  const auto cuda_code = static_cast<cudaError_t>(code);
  if (cuda_code == cudaSuccess) return 0;
  int device = -1;
  if (cudaGetDevice(&device) != cudaSuccess) device = -1;
  char where[32] = "";
  if (device >= 0) std::snprintf(where, sizeof(where), " (device %d)", device);
  std::snprintf(error->text, sizeof(error->text), "%s: %s: %s%s", what, cudaGetErrorName(cuda_code),
                cudaGetErrorString(cuda_code), where);
  error->lost = IsLost(cuda_code);
  return code;
}

int ReportInvalidArgument(const char* why, hora_cuda_error* error) {
  std::snprintf(error->text, sizeof(error->text), "%s", why);
  error->lost = 0;
  return cudaErrorInvalidValue;
}

}  // namespace hora

extern "C" __attribute__((visibility("default"))) const hora_cuda* hora_cuda_get(void) {
  return &hora::kTable;
}
