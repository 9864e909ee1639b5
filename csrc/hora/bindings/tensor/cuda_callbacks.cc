#include "hora/bindings/tensor/cuda_callbacks.h"

#include <cstdint>

#include "hora/base/format.h"
#include "hora/base/handoff.h"
#include "hora/base/logging.h"
#include "hora/bindings/python/exceptions.h"
#include "hora/bindings/python/gil.h"
#include "hora/bindings/tensor/dlpack_abi.h"

namespace hora::bindings {
namespace {

namespace py = pybind11;

// Releases the tensor that owns the memory, from any thread. Leaks the tensor if Python is exiting.
struct DropTensor {
  PyObject* tensor;
  void operator()(std::byte*) const noexcept {
    CallOnThreadStack([this] {
      if (const GilAcquire gil; gil.ok()) Py_DECREF(tensor);
    });
  }
};

Result<std::shared_ptr<std::byte>> AllocateTensor(int device, std::size_t bytes,
                                                  DeviceStream stream) {
  const auto failed = [&](std::string_view reason) {
    return Fail(Error(StatusCode::kResource,
                      "out of memory: cannot allocate {} bytes on cuda:{} for the output: {}",
                      bytes, device, reason));
  };
  const GilAcquire gil;
  if (!gil.ok()) return failed("Python is shutting down");
  try {
    py::object tensor =
        GetCudaCallbacks().allocate(device, bytes, reinterpret_cast<std::uintptr_t>(stream.native));
    TensorView memory;
    if (!ReadTensor(tensor, memory) || memory.nbytes() < bytes)
      return failed("PyTorch returned a smaller tensor");
    return std::shared_ptr<std::byte>(memory.data, DropTensor{tensor.release().ptr()});
  } catch (const std::exception& failure) {  // usually out of memory
    return failed(failure.what());
  }
}

// Makes PyTorch's allocator release its cached memory, and logs a failure. Takes the GIL and may
// wait for the device, so the caller must hold no locks.
void EmptyCache(int device) {
  const GilAcquire gil;
  if (!gil.ok()) return;
  const py::object& empty_cache = GetCudaCallbacks().empty_cache;
  if (!empty_cache || empty_cache.is_none()) return;
  try {
    empty_cache(device);
  } catch (const std::exception& failure) {
    Log(LogLevel::kWarning, -1,
        fmt::format("PyTorch could not release its cached memory on cuda:{}: {}", device,
                    failure.what()));
  }
}

}  // namespace

CudaCallbacks& GetCudaCallbacks() {
  static auto* callbacks = new CudaCallbacks();  // never destroyed: Python may be gone by then
  return *callbacks;
}

DeviceStream CurrentStream(StreamQuery query, int device) {
  if (query != nullptr) {
    void* stream = nullptr;
    if (query(dlpack::kCuda, device, &stream) != 0) throw py::error_already_set();
    return {stream};
  }
  const py::object& current_stream = GetCudaCallbacks().current_stream;
  if (!current_stream) {
    Raise(Error(StatusCode::kInternal,
                "cannot query the current stream of cuda:{}; import hora.torch first", device));
  }
  return {reinterpret_cast<void*>(current_stream(device).cast<std::uintptr_t>())};
}

void UseTorchAllocator(DeviceContext& device) {
  if (!GetCudaCallbacks().allocate) return;
  device.SetAllocator(
      [](int index, std::size_t bytes, DeviceStream stream) {
        Result<std::shared_ptr<std::byte>> memory;
        CallOnThreadStack([&] { memory = AllocateTensor(index, bytes, stream); });
        return memory;
      },
      [](int index) { CallOnThreadStack([index] { EmptyCache(index); }); });
}

py::handle TensorOf(const std::shared_ptr<std::byte>& memory) {
  const auto* drop = std::get_deleter<DropTensor>(memory);
  return drop == nullptr ? nullptr : drop->tensor;
}

}  // namespace hora::bindings
