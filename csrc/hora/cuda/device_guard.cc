#include "hora/cuda/device_guard.h"

namespace hora {

DeviceGuard::DeviceGuard(DeviceRuntime& runtime, int device) : runtime_(runtime) {
  const Result<int> current = runtime.Current();
  if (!current) {
    status_ = current.error();
    return;
  }
  if (*current == device) return;
  status_ = runtime.MakeCurrent(device);
  if (status_.ok()) previous_ = *current;
}

DeviceGuard::~DeviceGuard() {
  // Ignore errors: they recur when the thread next uses its device.
  if (previous_ >= 0) static_cast<void>(runtime_.MakeCurrent(previous_));
}

}  // namespace hora
