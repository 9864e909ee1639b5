// Callbacks through which the engine uses PyTorch's CUDA streams and allocator.
#pragma once

#include <pybind11/pybind11.h>

#include <cstddef>
#include <memory>

#include "hora/bindings/tensor/tensor_access.h"
#include "hora/cuda/device_runtime.h"
#include "hora/engine/resources/device_context.h"

namespace hora::bindings {

// Empty until hora.torch is imported, and never destroyed. Guarded by the GIL.
struct CudaCallbacks {
  pybind11::object current_stream;  // (device) -> the native stream as an integer
  pybind11::object allocate;        // (device, bytes, stream) -> a uint8 tensor on that stream
  pybind11::object record;          // (tensors): records that the current stream uses them
  pybind11::object empty_cache;     // (device): frees cached memory; may be None
  pybind11::object launch_needs;    // () -> the fields of LaunchNeeds; may be None
};

CudaCallbacks& GetCudaCallbacks();

// Returns the calling thread's current stream, from `query` or, if that is null, from hora.torch.
// Requires the GIL; raises on failure.
DeviceStream CurrentStream(StreamQuery query, int device);

// Makes `device` create outputs as PyTorch tensors, unless the callbacks are still empty. The
// allocator takes the GIL for a few microseconds, so engine threads call it without holding locks.
void UseTorchAllocator(DeviceContext& device);

// Returns the tensor behind memory from that allocator, or null for other memory. Requires the GIL.
pybind11::handle TensorOf(const std::shared_ptr<std::byte>& memory);

}  // namespace hora::bindings
