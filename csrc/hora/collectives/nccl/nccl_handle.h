// Owns a raw ncclComm_t: serializes the calls on it and tears it down on a separate thread.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>

#include "hora/base/clock.h"
#include "hora/base/status.h"
#include "hora/base/thread_annotations.h"
#include "hora/collectives/nccl/nccl_library.h"

namespace hora {

inline constexpr Duration kNcclPollInterval = std::chrono::microseconds(200);

// Memory that NCCL reads and writes asynchronously while it creates a communicator.
struct NcclInitState {
  nccl::Comm comm = nullptr;
  nccl::Config config{};  // non-blocking

  NcclInitState();
};

// Every NCCL call on the communicator requires the call lock. Teardown runs on a detached thread,
// because ncclCommFinalize, ncclCommDestroy and ncclCommAbort have no timeout and may wait forever
// for a kernel. If AwaitShutdown times out, that thread keeps the communicator and the library
// alive. Thread-safe. Only LockForCall and AwaitShutdown block, and no method fails.
class NcclHandle : public std::enable_shared_from_this<NcclHandle> {
 public:
  // A teardown thread first calls `set_device`, unless it is empty.
  NcclHandle(std::shared_ptr<const NcclLibrary> library, std::function<void()> set_device)
      : library_(std::move(library)), set_device_(std::move(set_device)) {}

  const nccl::Api& api() const { return library_->api(); }

  using CallLock = std::unique_lock<std::mutex>;
  CallLock LockForCall() { return CallLock(call_mutex_); }
  CallLock TryLockForCall() { return CallLock(call_mutex_, std::try_to_lock); }

  // The next two methods require the call lock.
  nccl::Comm get() const { return is_closed() ? nullptr : comm_; }  // null once closed
  // Takes ownership of a communicator that NCCL has started to create.
  void Adopt(std::shared_ptr<NcclInitState> init_state);

  // Closes the handle and aborts the communicator, if it still exists. Keeps the first cause.
  void BeginAbort(const Status& cause);
  Status failure() const;  // OK unless aborted
  bool is_aborted() const { return aborted_.load() != 0; }
  bool is_closed() const { return is_aborted() || finalizing_.load(); }
  void SleepUnlessAborted(TimePoint deadline) { FutexSleep(aborted_, deadline); }

  // Starts a graceful teardown, which waits for the enqueued operations.
  void BeginFinalize();
  bool AwaitShutdown(TimePoint deadline);  // returns false on timeout

 private:
  static void FutexSleep(std::atomic<std::uint32_t>& word, TimePoint deadline);
  void StartTeardownThread(void (NcclHandle::*teardown)());
  void RunFinalize();
  void RunAbort();
  void Destroy(nccl::Result (*destroy)(nccl::Comm));  // only the first call has an effect
  void ExitTeardownThread();

  // These two fields are released after teardown. A thread may use them only if it is a teardown
  // thread, or if it holds the call lock and get() is not null.
  std::shared_ptr<const NcclLibrary> library_;
  std::function<void()> set_device_;

  std::mutex teardown_mutex_;
  int teardown_threads_ HORA_GUARDED_BY(teardown_mutex_) = 0;
  bool is_destroyed_ HORA_GUARDED_BY(teardown_mutex_) = false;

  std::mutex call_mutex_;
  nccl::Comm comm_ HORA_GUARDED_BY(call_mutex_) = nullptr;
  bool is_claimed_ HORA_GUARDED_BY(call_mutex_) = false;  // a teardown thread has claimed it
  std::shared_ptr<NcclInitState> init_state_ HORA_GUARDED_BY(call_mutex_);

  mutable std::mutex failure_mutex_;
  Status failure_ HORA_GUARDED_BY(failure_mutex_);

  std::atomic<bool> adopted_{false};
  std::atomic<bool> finalizing_{false};
  std::atomic<std::uint32_t> aborted_{0};        // a futex
  std::atomic<std::uint32_t> teardown_done_{0};  // a futex
};

}  // namespace hora
