#include "hora/bindings/gradients/hook_streams.h"

#include <algorithm>

#include "hora/bindings/gradients/gradient_access.h"
#include "hora/bindings/tensor/cuda_callbacks.h"

namespace hora::bindings {

void HookStreams::Add(pybind11::handle gradient) {
  if (!IsOnGpu(gradient)) return;
  device_index_ = gradient.attr("get_device")().cast<int>();
  query_ = StreamQueryOf(gradient);
  const DeviceStream current = CurrentStream(query_, device_index_);
  if (std::ranges::count(streams_, current) == 0) streams_.push_back(current);
}

void HookStreams::Join(DeviceContext& device) const {
  if (!device.Select(device_index_).ok()) return;
  const Result<std::shared_ptr<DeviceRuntime>> runtime = device.runtime();
  const DeviceStream current = CurrentStream(query_, device_index_);
  for (const DeviceStream stream : streams_) {
    if (!runtime || stream == current) continue;
    if (const Result<EventPool::Lease> event = device.Mark(stream)) {
      static_cast<void>((*runtime)->Wait(current, **event));
    }
  }
}

}  // namespace hora::bindings
