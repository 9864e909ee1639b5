// What a process set has to do with its rank's GPU.
#include "hora/base/format.h"
#include "hora/engine/process_set.h"
#include "hora/engine/process_set_text.h"

namespace hora {

bool ProcessSet::NeedsDeviceWatch() const {
  return bulk_.device().is_busy() && !watching_.load() && is_running();
}

// Handles complete before the device finishes, so only this poll detects asynchronous GPU errors.
void ProcessSet::WatchDevice() {
  watching_.store(bulk_.device().is_busy() && is_running());
  if (!watching_.load() || SteadyClock::Instance().Now() < next_device_poll_) return;
  next_device_poll_ = SteadyClock::Instance().Now() + kDevicePollInterval;
  if (Status status = bulk_.device().Check(); !status.ok()) Fail(status);
}

}  // namespace hora
