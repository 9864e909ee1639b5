#include "hora/collectives/nccl/nccl_handle.h"

#include <system_error>
#include <thread>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/wait.h"

namespace hora {

NcclInitState::NcclInitState()
    : config{.size = sizeof(nccl::Config),
             .magic = nccl::kConfigMagic,
             .version = nccl::kConfigVersion,
             .blocking = 0,
             .cga_cluster_size = nccl::kUndefined,
             .min_ctas = nccl::kUndefined,
             .max_ctas = nccl::kUndefined,
             .net_name = nullptr,
             .split_share = nccl::kUndefined} {}

void NcclHandle::Adopt(std::shared_ptr<NcclInitState> init_state) {
  comm_ = init_state->comm;
  init_state_ = std::move(init_state);
  adopted_.store(true);
}

void NcclHandle::FutexSleep(std::atomic<std::uint32_t>& word, TimePoint deadline) {
  if (word.load() == 0) FutexWait(word, 0, deadline);
}

Status NcclHandle::failure() const {
  const std::lock_guard lock(failure_mutex_);
  return failure_;
}

void NcclHandle::BeginAbort(const Status& cause) {
  {
    const std::lock_guard lock(failure_mutex_);
    if (!failure_.ok()) return;
    failure_ = cause;
  }
  aborted_.store(1);
  FutexWakeAll(aborted_);
  StartTeardownThread(&NcclHandle::RunAbort);
}

void NcclHandle::BeginFinalize() {
  if (!adopted_.load() || finalizing_.exchange(true) || is_aborted()) return;
  StartTeardownThread(&NcclHandle::RunFinalize);
}

bool NcclHandle::AwaitShutdown(TimePoint deadline) {
  if (!adopted_.load()) return true;
  while (teardown_done_.load() == 0 && SteadyClock::Instance().Now() < deadline) {
    FutexSleep(teardown_done_, deadline);
  }
  return teardown_done_.load() != 0;
}

// If no thread can be started, the communicator is leaked and AwaitShutdown times out.
void NcclHandle::StartTeardownThread(void (NcclHandle::*teardown)()) {
  if (!adopted_.load()) return;
  {
    const std::lock_guard lock(teardown_mutex_);
    if (is_destroyed_) return;
    ++teardown_threads_;
  }
  try {
    std::thread([self = shared_from_this(), teardown] {
      if (self->set_device_) self->set_device_();
      ((*self).*teardown)();
      self->ExitTeardownThread();
    }).detach();
  } catch (const std::system_error&) {
    ExitTeardownThread();
  }
}

// Releases the library and the callback before it signals completion. The thread is never joined,
// so releasing them later could race with static destructors at process exit.
void NcclHandle::ExitTeardownThread() {
  std::shared_ptr<const NcclLibrary> library;
  std::function<void()> set_device;
  {
    const std::lock_guard lock(teardown_mutex_);
    if (--teardown_threads_ != 0 || !is_destroyed_) return;
    library = std::move(library_);
    set_device = std::move(set_device_);
  }
  library = nullptr;
  set_device = nullptr;
  teardown_done_.store(1);
  FutexWakeAll(teardown_done_);
}

void NcclHandle::Destroy(nccl::Result (*destroy)(nccl::Comm)) {
  nccl::Comm comm = nullptr;
  {
    const CallLock call_lock = LockForCall();  // NCCL requires that no other call is running
    if (std::exchange(is_claimed_, true)) return;
    comm = std::exchange(comm_, nullptr);
  }
  if (comm != nullptr) destroy(comm);
  const std::lock_guard lock(teardown_mutex_);
  is_destroyed_ = true;
}

void NcclHandle::RunAbort() { Destroy(api().abort); }

void NcclHandle::RunFinalize() {
  nccl::Result state = nccl::Result::kInProgress;
  for (bool started = false; state == nccl::Result::kInProgress; started = true) {
    if (started) SleepUnlessAborted(SteadyClock::Instance().Now() + kNcclPollInterval);
    const CallLock call_lock = LockForCall();
    if (is_aborted()) return;  // the abort takes over
    if (!started) {
      state = api().finalize(comm_);
      // finalize is asynchronous
      if (state == nccl::Result::kSuccess) state = nccl::Result::kInProgress;
    } else if (const nccl::Result query_result = api().get_async_error(comm_, &state);
               query_result != nccl::Result::kSuccess) {
      state = query_result;
    }
  }
  if (state != nccl::Result::kSuccess) {
    return BeginAbort(
        Error(StatusCode::kInternal, "ncclCommFinalize failed: {}", api().get_error_string(state)));
  }
  Destroy(api().destroy);
}

}  // namespace hora
