// RAII guard for the calling thread's current device.
#pragma once

#include "hora/base/status.h"
#include "hora/cuda/device_runtime.h"

namespace hora {

// Makes `device` current for libraries that use the current device (NCCL). The destructor restores
// the previous device, if the thread had one. Switches only if the device differs, because a query
// is cheaper than a switch. Never blocks. `runtime` must outlive the guard.
class DeviceGuard {
 public:
  DeviceGuard(DeviceRuntime& runtime, int device);
  ~DeviceGuard();
  DeviceGuard(const DeviceGuard&) = delete;
  DeviceGuard& operator=(const DeviceGuard&) = delete;

  const Status& status() const { return status_; }  // an error if the device could not be set

 private:
  DeviceRuntime& runtime_;
  int previous_ = -1;  // device to restore; -1: none
  Status status_;
};

}  // namespace hora
