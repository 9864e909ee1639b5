// The devices that the real NCCL sees, through CUDA and NVML: H100s with peer access.
#include <cuda.h>
#include <cuda_runtime_api.h>

#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>

#include "cuda_simulator/real_nccl/stand_ins.h"

namespace cuda_simulator::real_nccl {
namespace {

constexpr int kFirstBus = 0x10;  // as in topology.sh
constexpr int kNvmlNotSupported = 3, kNvmlNotFound = 6;

cudaDeviceProp PropertiesOf(int device) {
  cudaDeviceProp properties{};
  cudaGetDeviceProperties(&properties, device);
  return properties;
}

int DeviceAt(const char* bus_id) {
  return static_cast<int>(std::strtol(std::strchr(bus_id, ':') + 1, nullptr, 16)) - kFirstBus;
}

int AttributeOf(int device, CUdevice_attribute attribute) {
  switch (attribute) {
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR:
      return PropertiesOf(device).major;
    case CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT:
      return PropertiesOf(device).multiProcessorCount;
    case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN:
      return 227 << 10;
    case CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR_SUPPORTED:
      return 1;
    default:
      return 0;
  }
}

int GetAttribute(int* value, CUdevice_attribute attribute, int device) {
  *value = AttributeOf(device, attribute);
  return 0;
}

int GetErrorText(cudaError_t code, const char** text) {
  *text = cudaGetErrorString(code);
  return 0;
}

}  // namespace

void AddDeviceStandIns(StandIns& table) {
  // The simulator keeps the current device, and so also checks the contexts of NCCL's threads.
  table["cudaGetDevice"] = table["cuCtxGetDevice"] = AddressOf(cudaGetDevice);
  table["cudaSetDevice"] = AddressOf(cudaSetDevice);
  table["cudaGetDeviceCount"] = table["cuDeviceGetCount"] = AddressOf(cudaGetDeviceCount);
  table["cudaGetDeviceProperties"] = AddressOf(cudaGetDeviceProperties);
  table["cudaDriverGetVersion"] = table["cudaRuntimeGetVersion"] = AddressOf(cudaDriverGetVersion);
  table["cudaGetErrorString"] = AddressOf(cudaGetErrorString);
  table["cuGetErrorString"] = table["cuGetErrorName"] = AddressOf(GetErrorText);
  table["cudaDeviceGetAttribute"] = table["cuDeviceGetAttribute"] = AddressOf(GetAttribute);
  table["cuCtxGetCurrent"] = AddressOf(CreateHandle);
  for (const char* name : {"cuInit", "cuCtxSetCurrent", "cudaGetLastError", "cudaDeviceSetLimit",
                           "cudaDeviceEnablePeerAccess", "cudaDeviceDisablePeerAccess"}) {
    table[name] = AddressOf(Succeed);
  }
  table["cuDeviceGet"] = AddressOf([](int* device, int index) {
    *device = index;
    return 0;
  });
  table["cuDeviceGetUuid"] = AddressOf([](CUuuid* uuid, int device) {
    *uuid = PropertiesOf(device).uuid;
    return 0;
  });
  table["cudaDeviceGetPCIBusId"] = AddressOf([](char* text, int bytes, int device) {
    std::snprintf(text, bytes, "0000:%02x:00.0", kFirstBus + device);
    return 0;
  });
  table["cudaDeviceGetByPCIBusId"] = AddressOf([](int* device, const char* bus_id) {
    *device = DeviceAt(bus_id);
    return 0;
  });
  table["cudaDeviceCanAccessPeer"] = AddressOf([](int* can_access) {
    *can_access = 1;
    return 0;
  });
}

// NCCL finds these functions because this library has NVML's soname. A handle is the index plus 1.
extern "C" {

int nvmlInit() { return 0; }
int nvmlInit_v2() { return 0; }
int nvmlShutdown() { return 0; }
const char* nvmlErrorString() { return "simulated NVML error"; }
int nvmlDeviceGetCount_v2(int* count) { return cudaGetDeviceCount(count); }
int nvmlDeviceGetFieldValues() { return kNvmlNotSupported; }
int nvmlDeviceGetNvLinkCapability() { return kNvmlNotSupported; }

int nvmlDeviceGetHandleByIndex(int index, std::intptr_t* handle) {
  *handle = index + 1;
  return 0;
}

int nvmlDeviceGetHandleByPciBusId(const char* bus_id, std::intptr_t* handle) {
  const int device = DeviceAt(bus_id);
  return device < 0 ? kNvmlNotFound : nvmlDeviceGetHandleByIndex(device, handle);
}

int nvmlDeviceGetIndex(std::intptr_t handle, int* index) {
  *index = static_cast<int>(handle) - 1;
  return 0;
}

int nvmlDeviceGetCudaComputeCapability(std::intptr_t handle, int* major, int* minor) {
  const cudaDeviceProp properties = PropertiesOf(static_cast<int>(handle) - 1);
  *major = properties.major;
  *minor = properties.minor;
  return 0;
}

int nvmlDeviceGetP2PStatus(std::intptr_t, std::intptr_t, int, int* status) {
  *status = 0;  // supported
  return 0;
}

}  // extern "C"
}  // namespace cuda_simulator::real_nccl
