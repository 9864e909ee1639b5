#include "hora/cuda/launch_lock.h"

#include <map>
#include <utility>

namespace hora {

std::shared_ptr<LaunchLock> LaunchLock::Of(const std::string& gpu) {
  static auto* const locks = new std::map<std::string, std::weak_ptr<LaunchLock>>();  // never freed
  static Mutex mutex;
  const MutexLock lock(mutex);
  std::shared_ptr<LaunchLock> found = (*locks)[gpu].lock();
  if (found == nullptr) (*locks)[gpu] = found = std::make_shared<LaunchLock>();
  return found;
}

Status LaunchLock::AwaitAvailable(DeviceRuntime& runtime, TimePoint deadline) {
  MutexLock lock(mutex_);
  const auto is_unlocked = [this]() HORA_REQUIRES(mutex_) {
    return !holder_ && external_launches_ == 0;
  };
  while (changed_.wait_until(lock, deadline, is_unlocked) && !external_events_.empty()) {
    const EventPool::Lease oldest = external_events_.front();
    lock.unlock();
    Status status = runtime.Await(*oldest, deadline);
    if (!status.ok()) return status.code() == StatusCode::kTimeout ? Status::Ok() : status;
    lock.lock();
    std::erase(external_events_, oldest);
  }
  return Status::Ok();
}

LaunchLock::State LaunchLock::Acquire(std::uint64_t priority, TimePoint deadline) {
  MutexLock lock(mutex_);
  changed_.wait_until(lock, deadline, [&]() HORA_REQUIRES(mutex_) {
    return holder_ ? *holder_ >= priority : !IsReservedAgainst(priority);
  });
  if (holder_ || IsReservedAgainst(priority)) return State::kHeld;
  if (external_launches_ != 0 || !external_events_.empty()) return State::kExternalPending;
  holder_ = priority;
  changed_.notify_all();
  return State::kAvailable;
}

void LaunchLock::Release(EventPool::Lease last) {
  const MutexLock lock(mutex_);
  if (last != nullptr) last_ = std::move(last);
  holder_.reset();
  changed_.notify_all();
}

bool LaunchLock::IsReservedAgainst(std::uint64_t priority) const {
  return reservations_ != 0 && reserved_for_ != priority;
}

std::shared_ptr<void> LaunchLock::Reserve(std::uint64_t priority) {
  const MutexLock lock(mutex_);
  if (has_external_user_ || holder_.value_or(priority) != priority || IsReservedAgainst(priority)) {
    return nullptr;
  }
  reserved_for_ = priority;
  ++reservations_;
  return {this, [self = shared_from_this()](void*) {
            const MutexLock release(self->mutex_);
            if (--self->reservations_ == 0) self->changed_.notify_all();
          }};
}

bool LaunchLock::BeginExternal(TimePoint deadline) {
  MutexLock lock(mutex_);
  has_external_user_ = true;
  const auto is_free = [this]() HORA_REQUIRES(mutex_) { return !holder_ && reservations_ == 0; };
  if (!changed_.wait_until(lock, deadline, is_free)) return false;
  ++external_launches_;
  return true;
}

void LaunchLock::EndExternal(DeviceRuntime& runtime, EventPool::Lease done) {
  const MutexLock lock(mutex_);
  // Bounds the list in a program whose process sets never use the GPU.
  while (!external_events_.empty() && runtime.IsDone(*external_events_.front()).value_or(true)) {
    external_events_.pop_front();
  }
  if (done != nullptr) external_events_.push_back(std::move(done));
  --external_launches_;
  changed_.notify_all();
}

Status LaunchLock::OrderAfterLastLaunch(DeviceRuntime& runtime, DeviceStream stream) {
  const MutexLock lock(mutex_);
  return last_ == nullptr ? Status::Ok() : runtime.Wait(stream, *last_);
}

}  // namespace hora
