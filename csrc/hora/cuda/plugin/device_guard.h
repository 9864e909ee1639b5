// RAII guard that selects the CUDA context for the plugin's calls.
#pragma once

namespace hora {

// A CUDA call creates a context, hundreds of megabytes, on the thread's current device, which is
// device 0 by default in every process. Every plugin call therefore selects its device first. A
// thread that had no context keeps the device; otherwise the previous context is restored.
class ContextGuard {
 public:
  static ContextGuard Of(int device) { return {device, nullptr}; }
  // Kernels launch only on their stream's device. A process uses one device, so the default stream
  // is that of the first device requested, regardless of the caller's current device.
  static ContextGuard OfStream(void* stream) {
    return stream == nullptr ? ContextGuard(DefaultDevice(), nullptr) : ContextGuard(-1, stream);
  }
  // Selects any device that this process already uses.
  static ContextGuard Any() { return {-1, nullptr}; }
  ~ContextGuard();
  ContextGuard(const ContextGuard&) = delete;
  ContextGuard& operator=(const ContextGuard&) = delete;

  // Returns the calling thread's device, or -1 if it has no context. Never creates a context.
  static int Current();

  int error() const { return error_; }  // a cudaError_t

 private:
  ContextGuard(int device, void* stream);
  static int DefaultDevice();  // the first device requested; -1: none
  void SetDevice(int device);

  void* previous_ = nullptr;  // context to restore; null: none
  int error_ = 0;
};

}  // namespace hora
