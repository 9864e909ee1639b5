// RAII guard that isolates library calls from CUDA graph captures.
#pragma once

#include "hora/cuda/device_runtime.h"

namespace hora {

// Sets relaxed capture mode on this thread, so that libraries may allocate and query events while
// any thread captures a graph. Otherwise the driver fails both the call and the capture. Calls of
// DeviceRuntime need no guard. Never blocks or fails. `runtime` must outlive the guard.
class CaptureModeGuard {
 public:
  explicit CaptureModeGuard(DeviceRuntime& runtime)
      : runtime_(runtime), previous_(runtime.ExchangeCaptureMode(CaptureMode::kRelaxed)) {}
  ~CaptureModeGuard() { runtime_.ExchangeCaptureMode(previous_); }
  CaptureModeGuard(const CaptureModeGuard&) = delete;
  CaptureModeGuard& operator=(const CaptureModeGuard&) = delete;

 private:
  DeviceRuntime& runtime_;
  const CaptureMode previous_;
};

}  // namespace hora
