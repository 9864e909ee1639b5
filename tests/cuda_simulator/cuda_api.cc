// The functions of the CUDA runtime and driver that the simulator implements. stubs.sh generates
// all others.
#include <cuda.h>
#include <cuda_runtime_api.h>
#include <dlfcn.h>

#include <cstdio>
#include <cstring>
#include <utility>

#include "cuda_simulator/report.h"
#include "cuda_simulator/simulator.h"

namespace cuda_simulator {
namespace {

constexpr std::size_t kDeviceBytes = std::size_t{16} << 30;

std::size_t allocated_device_bytes = 0;  // of this process; guarded by the simulator's lock
constexpr int kComputeMajor = 9;

// Like Simulator::Call, for the calls that fail on a lost device.
cudaError_t DeviceCall(const char* name, const std::function<void(Simulator&)>& body) {
  return Simulator::Call(name, [&](Simulator& simulator) {
    if (simulator.sticky_error != cudaSuccess) throw CudaError{simulator.sticky_error};
    body(simulator);
  });
}

// Like DeviceCall, for the calls that a stream capture may forbid.
cudaError_t UnsafeCall(const char* name, const std::function<void(Simulator&)>& body) {
  return DeviceCall(name, [&](Simulator& simulator) {
    simulator.CheckUnsafeCall();
    body(simulator);
  });
}

Event& EventOf(cudaEvent_t handle) {
  if (handle == nullptr) throw CudaError{cudaErrorInvalidResourceHandle};
  return *reinterpret_cast<Event*>(handle);
}

CUcontext ContextOf(int device) { return reinterpret_cast<CUcontext>(std::intptr_t{device} + 1); }

// A copy from pageable memory reads its source at once. A copy to it blocks until it is complete.
void Copy(Simulator& simulator, void* to, const void* from, std::size_t bytes, Stream& stream) {
  if (bytes == 0) return;
  const bool is_from_pageable = Backing(from) == from, is_to_pageable = Backing(to) == to;
  std::vector<Access> accesses;
  std::shared_ptr<std::string> source;
  if (is_from_pageable) {
    source = std::make_shared<std::string>(static_cast<const char*>(from), bytes);
  } else {
    accesses.push_back({from, bytes, false});
  }
  if (!is_to_pageable) accesses.push_back({to, bytes, true});
  const auto is_on_device = [&](const void* address) {
    const Memory::Allocation* const allocation = simulator.memory().Find(address);
    return allocation != nullptr && allocation->device != kPinned;
  };
  if (is_on_device(from) && !is_on_device(to)) simulator.bytes_to_host += bytes;
  simulator.Submit(stream, CurrentThread().call, accesses, [=] {
    std::memmove(Backing(to), Backing(source != nullptr ? source->data() : from), bytes);
    return true;
  });
  if (is_to_pageable) simulator.Synchronize(simulator.Mark(stream));
}

// Freeing memory waits for all work on the device.
void Free(Simulator& simulator, void* address) {
  const Memory::Allocation* const allocation = simulator.memory().Find(address);
  const bool is_device_memory = allocation != nullptr && allocation->device != kPinned;
  const int device = is_device_memory ? allocation->device : simulator.UseCurrentDevice();
  if (address == nullptr) return;
  if (is_device_memory) allocated_device_bytes -= allocation->bytes;
  simulator.SynchronizeDevice(device);
  if (simulator.memory().Free(address)) return;
  ReportViolation("invalid access", Concat(CurrentThread().call, " frees unallocated memory"));
  throw CudaError{cudaErrorInvalidValue};
}

}  // namespace

extern "C" {

// --- Versions and errors -------------------------------------------------------------------------

cudaError_t cudaDriverGetVersion(int* version) { return cudaRuntimeGetVersion(version); }

cudaError_t cudaRuntimeGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaGetLastError() { return std::exchange(CurrentThread().last_error, cudaSuccess); }
cudaError_t cudaPeekAtLastError() { return CurrentThread().last_error; }
const char* cudaGetErrorName(cudaError_t code) { return cudaGetErrorString(code); }

const char* cudaGetErrorString(cudaError_t code) {
  if (code == cudaErrorMemoryAllocation) return "out of memory";
  static auto* const texts = new std::set<std::string>();  // callers keep the pointers
  const char* text = nullptr;
  Simulator::Call(__func__, [&](Simulator&) {
    text = texts->insert(Concat("simulated CUDA error ", code)).first->c_str();
  });
  return text;
}

// The simulated driver logs nothing.
CUresult cuLogsRegisterCallback(CUlogsCallback, void*, CUlogsCallbackHandle*) {
  return CUDA_SUCCESS;
}

CUresult cuLogsUnregisterCallback(CUlogsCallbackHandle) { return CUDA_SUCCESS; }

cudaError_t cudaGetDriverEntryPointByVersion(const char* name, void** function, unsigned,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* result) {
  *function = dlsym(RTLD_DEFAULT, name);
  if (result != nullptr) {
    *result = *function ? cudaDriverEntryPointSuccess : cudaDriverEntryPointSymbolNotFound;
  }
  return cudaSuccess;
}

// --- Devices and contexts ------------------------------------------------------------------------

cudaError_t cudaGetDeviceCount(int* count) {
  *count = Simulator::Instance().device_count();
  return *count == 0 ? cudaErrorNoDevice : cudaSuccess;
}

cudaError_t cudaGetDevice(int* device) {
  *device = CurrentThread().device;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  return Simulator::Call(__func__, [&](Simulator& simulator) { simulator.SetDevice(device); });
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  return Simulator::Call(__func__, [&](Simulator& simulator) {
    const std::uint64_t id = simulator.GpuId(device);
    *properties = {};
    std::strcpy(properties->name, "Simulated GPU");
    std::memcpy(properties->uuid.bytes, &id, sizeof(id));
    properties->pciBusID = static_cast<int>(id % 256);
    properties->major = kComputeMajor;
    properties->totalGlobalMem = kDeviceBytes;
    properties->warpSize = 32;
    properties->multiProcessorCount = 132;
    properties->maxThreadsPerBlock = 1024;
    properties->maxThreadsPerMultiProcessor = 2048;
  });
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int) {
  return Simulator::Call(__func__, [&](Simulator& simulator) {
    const bool is_major = attribute == cudaDevAttrComputeCapabilityMajor;
    if (!is_major && attribute != cudaDevAttrComputeCapabilityMinor) {
      simulator.FailUnimplemented(Concat("attribute ", attribute));
    }
    *value = is_major ? kComputeMajor : 0;
  });
}

cudaError_t cudaDeviceGetPCIBusId(char* text, int bytes, int device) {
  return Simulator::Call(__func__, [&](Simulator& simulator) {
    std::snprintf(text, bytes, "0000:%02x:00.0", static_cast<int>(simulator.GpuId(device) % 256));
  });
}

cudaError_t cudaDeviceCanAccessPeer(int* can_access, int, int) {
  *can_access = 0;
  return cudaSuccess;
}

cudaError_t cudaDeviceSynchronize() {
  return DeviceCall(__func__, [](Simulator& simulator) {
    simulator.CheckNoCapture();
    simulator.SynchronizeDevice(simulator.UseCurrentDevice());
  });
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* is_active) {
  *flags = 0;
  Simulator::Call(__func__,
                  [&](Simulator& simulator) { *is_active = simulator.HasContext(device); });
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  *context = CurrentThread().has_context ? ContextOf(CurrentThread().device) : nullptr;
  return CUDA_SUCCESS;
}

CUresult cuCtxSetCurrent(CUcontext context) {
  CurrentThread().has_context = context != nullptr;
  CurrentThread().device =
      context ? static_cast<int>(reinterpret_cast<std::intptr_t>(context)) - 1 : 0;
  return CUDA_SUCCESS;
}

CUresult cuStreamGetCtx(CUstream stream, CUcontext* context) {
  const cudaError_t code = Simulator::Call(__func__, [&](Simulator& simulator) {
    *context = ContextOf(simulator.StreamOf(stream).device);
  });
  return code == cudaSuccess ? CUDA_SUCCESS : CUDA_ERROR_INVALID_HANDLE;
}

// --- Memory --------------------------------------------------------------------------------------

cudaError_t cudaMemGetInfo(std::size_t* free, std::size_t* total) {
  return DeviceCall(__func__, [&](Simulator& simulator) {
    simulator.UseCurrentDevice();
    *total = kDeviceBytes;
    *free = kDeviceBytes - std::min(kDeviceBytes, allocated_device_bytes);
    *free = std::min(*free, simulator.max_allocation_bytes);
  });
}

cudaError_t cudaMalloc(void** address, std::size_t bytes) {
  return UnsafeCall(__func__, [&](Simulator& simulator) {
    const int device = simulator.UseCurrentDevice();
    if (bytes > std::min(kDeviceBytes, simulator.max_allocation_bytes)) {
      throw CudaError{cudaErrorMemoryAllocation};
    }
    *address = simulator.memory().Allocate(bytes, device);
    allocated_device_bytes += bytes;
  });
}

cudaError_t cudaHostAlloc(void** address, std::size_t bytes, unsigned) {
  return UnsafeCall(__func__, [&](Simulator& simulator) {
    simulator.UseCurrentDevice();
    *address = simulator.memory().Allocate(bytes, kPinned);
  });
}

cudaError_t cudaFree(void* address) {
  return UnsafeCall(__func__, [&](Simulator& simulator) { Free(simulator, address); });
}

cudaError_t cudaFreeHost(void* address) {
  return UnsafeCall(__func__, [&](Simulator& simulator) { Free(simulator, address); });
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* address) {
  return DeviceCall(__func__, [&](Simulator& simulator) {
    *attributes = {};
    const Memory::Allocation* const allocation = simulator.memory().Find(address);
    if (allocation == nullptr) return;
    const bool is_pinned = allocation->device == kPinned;
    attributes->type = is_pinned ? cudaMemoryTypeHost : cudaMemoryTypeDevice;
    attributes->device = is_pinned ? CurrentThread().device : allocation->device;
    attributes->devicePointer = const_cast<void*>(address);
  });
}

cudaError_t cudaMemcpyAsync(void* to, const void* from, std::size_t bytes, cudaMemcpyKind,
                            cudaStream_t stream) {
  return DeviceCall(__func__, [&](Simulator& simulator) {
    Copy(simulator, to, from, bytes, simulator.StreamOf(stream));
  });
}

cudaError_t cudaMemcpy(void* to, const void* from, std::size_t bytes, cudaMemcpyKind kind) {
  return UnsafeCall(__func__, [&](Simulator& simulator) {
    Stream& stream = simulator.StreamOf(nullptr);
    Copy(simulator, to, from, bytes, stream);
    if (kind != cudaMemcpyDeviceToDevice) simulator.Synchronize(simulator.Mark(stream));
  });
}

cudaError_t cudaMemsetAsync(void* to, int value, std::size_t bytes, cudaStream_t stream) {
  return DeviceCall(__func__, [&](Simulator& simulator) {
    simulator.Submit(simulator.StreamOf(stream), "cudaMemsetAsync", {{to, bytes, true}}, [=] {
      std::memset(Backing(to), value, bytes);
      return true;
    });
  });
}

// --- Streams -------------------------------------------------------------------------------------

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  return DeviceCall(__func__, [&](Simulator& simulator) {
    simulator.UseCurrentDevice();
    *least = 0;
    *greatest = -5;
  });
}

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned flags, int priority) {
  return DeviceCall(__func__, [&](Simulator& simulator) {
    if (flags != cudaStreamNonBlocking) simulator.FailUnimplemented("a blocking stream");
    *stream = reinterpret_cast<cudaStream_t>(
        &simulator.CreateStream(simulator.UseCurrentDevice(), priority));
  });
}

cudaError_t cudaStreamCreateWithFlags(cudaStream_t* stream, unsigned flags) {
  return cudaStreamCreateWithPriority(stream, flags, 0);
}

cudaError_t cudaStreamDestroy(cudaStream_t) { return cudaSuccess; }

cudaError_t cudaStreamGetPriority(cudaStream_t stream, int* priority) {
  return DeviceCall(__func__,
                    [&](Simulator& simulator) { *priority = simulator.StreamOf(stream).priority; });
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  return UnsafeCall(__func__, [&](Simulator& simulator) {
    simulator.Synchronize(simulator.Mark(simulator.StreamOf(stream)));
  });
}

cudaError_t cudaStreamQuery(cudaStream_t handle) {
  return UnsafeCall(__func__, [&](Simulator& simulator) {
    Stream& stream = simulator.StreamOf(handle);
    Marker& marker = stream.queried;
    if (marker.position.tasks != stream.end.tasks || marker.capture != stream.capture) {
      marker = simulator.Mark(stream);
    }
    if (!simulator.Query(marker)) throw CudaError{cudaErrorNotReady};
  });
}

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags) {
  return DeviceCall(__func__, [&](Simulator& simulator) {
    if (flags != cudaEventWaitDefault) simulator.FailUnimplemented("an external event");
    simulator.Wait(simulator.StreamOf(stream), EventOf(event).marker);
  });
}

// --- Events --------------------------------------------------------------------------------------

cudaError_t cudaEventCreate(cudaEvent_t* event) { return cudaEventCreateWithFlags(event, 0); }

cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  return DeviceCall(__func__, [&](Simulator& simulator) {
    *event = reinterpret_cast<cudaEvent_t>(new Event{simulator.UseCurrentDevice(), {}});
  });
}

cudaError_t cudaEventDestroy(cudaEvent_t event) {
  return Simulator::Call(__func__, [&](Simulator&) { delete &EventOf(event); });
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  return cudaEventRecordWithFlags(event, stream, cudaEventRecordDefault);
}

cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t handle, unsigned flags) {
  return DeviceCall(__func__, [&](Simulator& simulator) {
    if (flags != cudaEventRecordDefault) simulator.FailUnimplemented("an external event");
    Stream& stream = simulator.StreamOf(handle);
    if (stream.device != EventOf(event).device) throw CudaError{cudaErrorInvalidResourceHandle};
    EventOf(event).marker = simulator.Mark(stream);
  });
}

cudaError_t cudaEventQuery(cudaEvent_t event) {
  bool is_complete = false;
  const cudaError_t code = UnsafeCall(__func__, [&](Simulator& simulator) {
    is_complete = simulator.Query(EventOf(event).marker);
  });
  return code == cudaSuccess && !is_complete ? cudaErrorNotReady : code;
}

cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  return UnsafeCall(__func__,
                    [&](Simulator& simulator) { simulator.Synchronize(EventOf(event).marker); });
}

cudaError_t cudaEventElapsedTime(float* milliseconds, cudaEvent_t start, cudaEvent_t end) {
  return DeviceCall(__func__, [&](Simulator&) {
    const auto elapsed = EventOf(end).marker.time - EventOf(start).marker.time;
    *milliseconds = std::chrono::duration<float, std::milli>(elapsed).count();
  });
}

// --- Stream capture. Graphs are empty, and cudaGraphLaunch is not implemented. -------------------

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  return Simulator::Call(__func__, [&](Simulator& simulator) {
    simulator.UseCurrentDevice();
    std::swap(*mode, CurrentThread().capture_mode);
  });
}

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode) {
  return DeviceCall(__func__, [&](Simulator& simulator) {
    simulator.BeginCapture(simulator.StreamOf(stream), mode);
  });
}

cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* graph) {
  return DeviceCall(__func__, [&](Simulator& simulator) {
    simulator.EndCapture(simulator.StreamOf(stream));
    *graph = reinterpret_cast<cudaGraph_t>(stream);
  });
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* status) {
  return cudaStreamGetCaptureInfo(stream, status, nullptr, nullptr, nullptr, nullptr, nullptr);
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* status,
                                     unsigned long long* id, cudaGraph_t* graph,
                                     const cudaGraphNode_t**, const cudaGraphEdgeData**,
                                     std::size_t* dependencies) {
  return DeviceCall(__func__, [&](Simulator& simulator) {
    const Capture* const capture = simulator.StreamOf(stream).capture.get();
    *status = capture == nullptr        ? cudaStreamCaptureStatusNone
              : capture->is_invalidated ? cudaStreamCaptureStatusInvalidated
                                        : cudaStreamCaptureStatusActive;
    if (capture == nullptr) return;
    if (id != nullptr) *id = capture->id;
    if (graph != nullptr) *graph = reinterpret_cast<cudaGraph_t>(capture->origin);
    if (dependencies != nullptr) *dependencies = 0;
  });
}

cudaError_t cudaGraphGetNodes(cudaGraph_t, cudaGraphNode_t*, std::size_t* count) {
  *count = 0;
  return cudaSuccess;
}

cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* instance, cudaGraph_t graph,
                                          unsigned long long) {
  *instance = reinterpret_cast<cudaGraphExec_t>(graph);
  return cudaSuccess;
}

cudaError_t cudaGraphDestroy(cudaGraph_t) { return cudaSuccess; }
cudaError_t cudaGraphExecDestroy(cudaGraphExec_t) { return cudaSuccess; }

// --- Kernels compiled by nvcc. They are registered, but their launch is not implemented. ---------

void** __cudaRegisterFatBinary(void*) { return nullptr; }
void __cudaRegisterFatBinaryEnd() {}
void __cudaUnregisterFatBinary() {}
void __cudaRegisterFunction() {}
void __cudaRegisterVar() {}

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, const void*) {
  *attributes = {};
  return DeviceCall(__func__, [](Simulator& simulator) { simulator.UseCurrentDevice(); });
}

unsigned __cudaPushCallConfiguration() {
  return Simulator::Call("a kernel launch",
                         [](Simulator& simulator) { simulator.FailUnimplemented("device code"); });
}

}  // extern "C"
}  // namespace cuda_simulator
