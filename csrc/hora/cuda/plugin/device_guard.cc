#include "hora/cuda/plugin/device_guard.h"

#include <cuda_runtime_api.h>

#include <atomic>

namespace hora {
namespace {

// Driver API entry points. The runtime API cannot detect a thread without a context, cannot restore
// a context without creating it, and reports a stream's device only with a CUDA 12.8 driver.
struct Contexts {
  int (*current)(void**) = nullptr;
  int (*make_current)(void*) = nullptr;
  int (*of_stream)(void* stream, void**) = nullptr;

  Contexts() {
    Find("cuCtxGetCurrent", reinterpret_cast<void**>(&current));
    Find("cuCtxSetCurrent", reinterpret_cast<void**>(&make_current));
    Find("cuStreamGetCtx", reinterpret_cast<void**>(&of_stream));
  }

 private:
  static void Find(const char* name, void** function) {
    cudaDriverEntryPointQueryResult found{};
    const cudaError_t code =
        cudaGetDriverEntryPointByVersion(name, function, 12000, cudaEnableDefault, &found);
    if (code != cudaSuccess || found != cudaDriverEntryPointSuccess) *function = nullptr;
  }
};

const Contexts& DriverContexts() {
  static const Contexts contexts;
  return contexts;
}

void* CurrentContext() {
  void* context = nullptr;
  const Contexts& contexts = DriverContexts();
  if (contexts.current == nullptr || contexts.current(&context) != 0) return nullptr;
  return context;
}

std::atomic<int> default_device{-1};  // the first device requested

}  // namespace

ContextGuard::ContextGuard(int device, void* stream) {
  if (device >= 0) {
    int none = -1;
    default_device.compare_exchange_strong(none, device);
    SetDevice(device);
    return;
  }
  if (CurrentContext() == nullptr) {
    const int first = default_device.load();
    if (first >= 0) error_ = cudaSetDevice(first);
  }
  const Contexts& contexts = DriverContexts();
  void* context = nullptr;
  if (stream == nullptr || contexts.of_stream == nullptr ||
      contexts.of_stream(stream, &context) != 0 || context == CurrentContext()) {
    return;
  }
  previous_ = CurrentContext();
  contexts.make_current(context);
}

int ContextGuard::DefaultDevice() { return default_device.load(); }

int ContextGuard::Current() {
  int device = -1;
  return CurrentContext() != nullptr && cudaGetDevice(&device) == cudaSuccess ? device : -1;
}

void ContextGuard::SetDevice(int device) {
  void* const context = CurrentContext();
  if (Current() == device) return;
  error_ = cudaSetDevice(device);
  previous_ = context;
}

ContextGuard::~ContextGuard() {
  if (previous_ != nullptr) DriverContexts().make_current(previous_);
}

}  // namespace hora
