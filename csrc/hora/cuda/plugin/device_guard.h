// RAII guard that selects the CUDA context for the plugin's calls.
#pragma once

namespace hora {

// A CUDA call creates a context (hundreds of megabytes) on the thread's current device, which is
// device 0 by default in every process. Every plugin call therefore selects its device first. The
// destructor restores the thread's previous context, if there was one.
class ContextGuard {
 public:
  static ContextGuard Of(int device) { return {device, nullptr}; }
  // Selects the stream's device, which a kernel launch requires. A process uses one device, so the
  // default stream maps to the first device requested, regardless of the caller's current device.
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
