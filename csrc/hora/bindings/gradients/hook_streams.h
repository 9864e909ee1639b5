// The CUDA streams on which the hooks of a backward pass have run.
#pragma once

#include <pybind11/pybind11.h>

#include <vector>

#include "hora/bindings/tensor/tensor_access.h"
#include "hora/cuda/device_runtime.h"
#include "hora/engine/resources/device_context.h"

namespace hora::bindings {

// An operation on several gradients follows only the stream of the hook that submits it, but
// autograd may have computed the others on other streams. All methods require the GIL.
class HookStreams {
 public:
  // Records the current stream, if the gradient is on a GPU.
  void Add(pybind11::handle gradient);
  // Makes the current stream wait for the other recorded streams. Ignores errors, which the
  // submission that follows reports.
  void Join(DeviceContext& device) const;
  bool empty() const { return streams_.empty(); }
  void Clear() { streams_.clear(); }

 private:
  int device_index_ = -1;
  StreamQuery query_ = nullptr;
  std::vector<DeviceStream> streams_;
};

}  // namespace hora::bindings
