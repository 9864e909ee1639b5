// What a process set has to do with its rank's GPU.
#include <array>

#include "hora/base/format.h"
#include "hora/engine/process_set.h"
#include "hora/engine/process_set_text.h"

namespace hora {

// Their streams would wait for a rank that does not come.
void ProcessSet::AbortDevices(const Status& cause) {
  bulk_.device().Abort(cause);
  ordered_.device().Abort(cause);
}

// Both lanes at once: one that hangs leaves the other its time.
void ProcessSet::CloseDevices() {
  const std::array<DeviceLane*, 2> lanes{&bulk_.device(), &ordered_.device()};
  const TimePoint now = SteadyClock::Instance().Now();
  const Duration shutdown_timeout = ordered_.device().shutdown_timeout();
  for (DeviceLane* const lane : lanes) lane->BeginShutdown();
  for (DeviceLane* const lane : lanes) lane->AwaitShutdown(now + shutdown_timeout / 2);
  bulk_.CloseDevice(now + shutdown_timeout);
  ordered_.device().Close(now + shutdown_timeout);
}

bool ProcessSet::DeviceIsAtWork() const {
  return bulk_.device().needs_watch() || ordered_.device().needs_watch();
}

bool ProcessSet::NeedsDeviceWatch() const {
  return DeviceIsAtWork() && !watching_.load() && is_running();
}

// Whoever put something on the device does not wait for it, so nobody else would see that it fails.
void ProcessSet::WatchDevice() {
  watching_.store(DeviceIsAtWork() && is_running());
  if (!watching_.load() || SteadyClock::Instance().Now() < next_device_poll_) return;
  next_device_poll_ = SteadyClock::Instance().Now() + kDevicePollInterval;
  for (DeviceLane* const lane : {&bulk_.device(), &ordered_.device()}) {
    if (Status status = lane->Check(); !status.ok()) Fail(status);
  }
}

Status ProcessSet::RunOrdered(CollectiveCall& call) {
  const std::unique_lock lock = ordered_.Lock();
  if (board_->aborted()) return board_->abort_status();
  if (!is_running()) {
    return InProcessSet(options_.id,
                        Error(StatusCode::kShutDown, "rank {} has left", global_rank()));
  }
  const auto [status, is_refused] = ordered_.Run(call);
  if (is_refused) return InProcessSet(options_.id, status);
  if (!status.ok()) Fail(status);
  if (NeedsDeviceWatch()) bell().Wake();
  return status;
}

}  // namespace hora
