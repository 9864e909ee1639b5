#include "hora/collectives/nccl/nccl_handle.h"

#include <pthread.h>

#include <cstddef>
#include <system_error>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/service_thread.h"
#include "hora/base/wait.h"

namespace hora {
namespace {

constexpr Duration kIdlePollInterval = std::chrono::milliseconds(100);
constexpr std::size_t kNcclStackBytes = std::size_t{8} << 20;

// Creating a communicator can overflow the 2 MiB that glibc gives a thread under
// `ulimit -s unlimited`. NCCL raises the default in the same way, but too late for its caller.
void RaiseDefaultStackSize() {
  pthread_attr_t attributes;
  if (pthread_getattr_default_np(&attributes) != 0) return;
  std::size_t bytes = 0;
  pthread_attr_getstacksize(&attributes, &bytes);
  if (bytes < kNcclStackBytes && pthread_attr_setstacksize(&attributes, kNcclStackBytes) == 0) {
    pthread_setattr_default_np(&attributes);
  }
  pthread_attr_destroy(&attributes);
}

}  // namespace

Status NcclHandle::Start(std::function<void()> poll) {
  RaiseDefaultStackSize();
  const MutexLock poll_lock(poll_mutex_);
  poll_ = std::move(poll);
  const MutexLock lock(mutex_);
  if (StartThread(&NcclHandle::ServeCalls)) return Status::Ok();
  return Status(StatusCode::kResource, "cannot start a thread; check `ulimit -u`");
}

bool NcclHandle::StartThread(void (NcclHandle::*body)()) {
  try {
    StartServiceThread("hora-nccl", [self = shared_from_this(), body] {
      ((*self).*body)();
      self->ExitThread();
    }).detach();
  } catch (const std::system_error&) {
    return false;
  }
  ++threads_;
  return true;
}

// Releases the library and the callback before it signals completion. The thread is never joined,
// so releasing them later could race with static destructors at process exit.
void NcclHandle::ExitThread() {
  const MutexLock lock(mutex_);
  if (--threads_ != 0) return;
  library_ = nullptr;
  set_device_ = nullptr;
  changed_.notify_all();
}

bool NcclHandle::Post(std::function<void()> call) {
  MutexLock lock(mutex_);
  // A call that has returned is cleared soon.
  changed_.wait(lock, [this]() HORA_REQUIRES(mutex_) { return !call_ || is_closed(); });
  if (is_closed()) return false;
  call_ = std::move(call);
  changed_.notify_all();
  return true;
}

void NcclHandle::Poll() {
  const MutexLock lock(poll_mutex_);
  if (poll_) poll_();
}

void NcclHandle::ServeCalls() {
  if (set_device_) set_device_();
  const auto has_work = [this]() HORA_REQUIRES(mutex_) { return call_ || is_closed(); };
  MutexLock lock(mutex_);
  while (true) {
    while (!changed_.wait_for(lock, kIdlePollInterval, has_work)) {
      lock.unlock();
      Poll();
      lock.lock();
    }
    if (!call_) break;
    const std::function<void()>* const call = &call_;  // only this thread changes it now
    lock.unlock();
    {
      const MutexLock call_lock(call_mutex_);
      (*call)();
    }
    lock.lock();
    call_ = nullptr;
    changed_.notify_all();
  }
  lock.unlock();
  Finalize();
  // Waits for a call of another thread; later ones see a closed handle. NCCL may hang in Destroy,
  // which therefore must not hold the lock.
  call_mutex_.lock();
  call_mutex_.unlock();
  Destroy(is_aborted() ? api().abort : api().destroy);
}

nccl::Result NcclHandle::Create(int size, const nccl::UniqueId& id, int rank) {
  config_ = {.size = sizeof(nccl::Config),
             .magic = nccl::kConfigMagic,
             .version = nccl::kConfigVersion,
             .blocking = 1,
             .cga_cluster_size = nccl::kUndefined,
             .min_ctas = nccl::kUndefined,
             .max_ctas = nccl::kUndefined,
             .net_name = nullptr,
             .split_share = nccl::kUndefined};
  {
    const MutexLock lock(mutex_);
    is_creating_.store(true);
    changed_.notify_all();
  }
  const nccl::Result result = api().init_rank_config(&created_, size, id, rank, &config_);
  if (result == nccl::Result::kSuccess || result == nccl::Result::kInProgress)
    comm_.store(created_);
  is_creating_.store(false);
  return result;
}

void NcclHandle::SleepUnlessAborted(TimePoint deadline) {
  if (!is_aborted()) FutexWait(aborted_, 0, deadline);
}

Status NcclHandle::failure() const {
  const MutexLock lock(mutex_);
  return failure_;
}

void NcclHandle::BeginAbort(const Status& cause) {
  const MutexLock lock(mutex_);
  if (!failure_.ok()) return;
  failure_ = cause;
  aborted_.store(1);
  FutexWakeAll(aborted_);
  changed_.notify_all();
  // If no thread can be started, a stuck call leaks the communicator and AwaitShutdown times out.
  if (call_ && comm_.load() != nullptr) StartThread(&NcclHandle::InterruptCall);
}

// Makes no CUDA call, because any may block until the abort. NCCL selects the device itself.
void NcclHandle::InterruptCall() {
  MutexLock lock(mutex_);
  if (changed_.wait_for(lock, kNcclAbortGracePeriod,
                        [this]() HORA_REQUIRES(mutex_) { return !call_; }))
    return;
  lock.unlock();
  Destroy(api().abort);
}

void NcclHandle::BeginFinalize() {
  const MutexLock poll_lock(poll_mutex_);
  poll_ = nullptr;
  const MutexLock lock(mutex_);
  finalizing_.store(true);
  changed_.notify_all();
}

bool NcclHandle::AwaitShutdown(TimePoint deadline) {
  MutexLock lock(mutex_);
  return changed_.wait_until(lock, deadline, [this]() HORA_REQUIRES(mutex_) {
    return threads_ == 0 || is_creating_.load();
  });
}

// Aborts the handle if finalization fails.
void NcclHandle::Finalize() {
  nccl::Result state = nccl::Result::kInProgress;
  for (bool started = false; state == nccl::Result::kInProgress; started = true) {
    if (started) SleepUnlessAborted(Now() + kNcclPollInterval);
    const MutexLock call_lock(call_mutex_);
    const nccl::Comm comm = comm_.load();
    if (is_aborted() || comm == nullptr) return;
    if (!started) {
      state = api().finalize(comm);
      // A non-blocking communicator may report success before it has finished.
      if (state == nccl::Result::kSuccess) state = nccl::Result::kInProgress;
    } else if (const nccl::Result query_result = api().get_async_error(comm, &state);
               query_result != nccl::Result::kSuccess) {
      state = query_result;
    }
  }
  if (state == nccl::Result::kSuccess) return;
  BeginAbort(
      Error(StatusCode::kInternal, "ncclCommFinalize failed: {}", api().get_error_string(state)));
}

void NcclHandle::Destroy(nccl::Result (*destroy)(nccl::Comm)) {
  if (const nccl::Comm comm = comm_.exchange(nullptr)) destroy(comm);
}

}  // namespace hora
