#include "hora/bindings/python/lost_results.h"

#include <pybind11/pybind11.h>

#include <atomic>
#include <utility>

#include "hora/base/mutex.h"
#include "hora/bindings/python/exceptions.h"

namespace hora::bindings {
namespace {

struct ScheduledError {
  Mutex mutex;
  Status error HORA_GUARDED_BY(mutex);
  std::atomic<bool> is_suppressed = false;
};

ScheduledError& Scheduled() {
  static auto* const scheduled = new ScheduledError();  // never destroyed
  return *scheduled;
}

Status ExchangeScheduledError(Status error) {
  ScheduledError& scheduled = Scheduled();
  const MutexLock lock(scheduled.mutex);
  return std::exchange(scheduled.error, std::move(error));
}

int RaiseInMainThread(void*) {
  try {
    RaiseScheduledLostResultsError();
    return 0;
  } catch (pybind11::error_already_set& error) {
    error.restore();
    return -1;
  }
}

}  // namespace

void ScheduleLostResultsError(const Status& error) {
  const bool is_first = ExchangeScheduledError(error).ok();
  if (is_first && Py_IsInitialized() != 0) Py_AddPendingCall(RaiseInMainThread, nullptr);
}

bool RaisesLostResultsErrors() { return !Scheduled().is_suppressed; }

void RaiseScheduledLostResultsError() {
  const Status error = ExchangeScheduledError(Status::Ok());
  if (RaisesLostResultsErrors()) RaiseIfError(error);
}

void SuppressLostResultsErrors() { Scheduled().is_suppressed = true; }

void ResetLostResultsErrors() {
  static_cast<void>(ExchangeScheduledError(Status::Ok()));
  Scheduled().is_suppressed = false;
}

}  // namespace hora::bindings
