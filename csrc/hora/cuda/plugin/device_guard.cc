#include "hora/cuda/plugin/device_guard.h"

#include <cuda_runtime_api.h>

#include <atomic>

namespace hora {
namespace {

// Of the driver: the runtime cannot say that a thread has no context, nor give one back without
// making it; and it tells a stream's device only where the driver is for CUDA 12.8.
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

std::atomic<int> default_device{-1};  // the first one that was asked for

}  // namespace

ContextGuard::ContextGuard(int device, void* stream) {
  if (device >= 0) {
    int none = -1;
    default_device.compare_exchange_strong(none, device);
    Choose(device);
    return;
  }
  if (CurrentContext() == nullptr) {
    const int usual = default_device.load();
    if (usual >= 0) error_ = cudaSetDevice(usual);
  }
  const Contexts& contexts = DriverContexts();
  void* context = nullptr;
  if (stream == nullptr || contexts.of_stream == nullptr ||
      contexts.of_stream(stream, &context) != 0 || context == CurrentContext()) {
    return;
  }
  before_ = CurrentContext();
  contexts.make_current(context);
}

int ContextGuard::DefaultDevice() { return default_device.load(); }

int ContextGuard::Current() {
  int device = -1;
  return CurrentContext() != nullptr && cudaGetDevice(&device) == cudaSuccess ? device : -1;
}

void ContextGuard::Choose(int device) {
  void* const context = CurrentContext();
  if (Current() == device) return;
  error_ = cudaSetDevice(device);
  before_ = context;
}

ContextGuard::~ContextGuard() {
  if (before_ != nullptr) DriverContexts().make_current(before_);
}

}  // namespace hora
