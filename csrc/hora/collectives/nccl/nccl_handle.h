// Owns a raw ncclComm_t and the thread that makes the blocking calls on it.
#pragma once

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <functional>
#include <memory>

#include "hora/base/clock.h"
#include "hora/base/mutex.h"
#include "hora/base/status.h"
#include "hora/collectives/nccl/nccl_library.h"

namespace hora {

// For communicators that NCCL_COMM_BLOCKING=0 has made non-blocking.
inline constexpr Duration kNcclPollInterval = std::chrono::microseconds(200);
// How long an abort waits for a running call before it interrupts that call.
inline constexpr Duration kNcclAbortGracePeriod = std::chrono::seconds(1);

// The communicator is blocking, because NCCL starts a thread for every call on a non-blocking one.
// NCCL's blocking calls have no timeout, so one *call thread* makes them: creation, launches and
// teardown. Callers wait for that thread with a deadline. If it is stuck, it keeps the communicator
// and the library alive.
//
// Every NCCL call on the communicator requires the call lock, with one exception. A launch can wait
// forever for a dead rank, so ncclCommAbort interrupts it after kNcclAbortGracePeriod, as in
// PyTorch's watchdog. Creation and finalization are never interrupted.
//
// Thread-safe. Only the call lock and AwaitShutdown block.
class NcclHandle : public std::enable_shared_from_this<NcclHandle> {
 public:
  // Each thread of the handle first calls `set_device`, unless it is empty.
  NcclHandle(std::shared_ptr<const NcclLibrary> library, std::function<void()> set_device)
      : library_(std::move(library)), set_device_(std::move(set_device)) {}

  const nccl::Api& api() const { return library_->api(); }

  // Starts the call thread, which runs until the handle is closed. Fails with kResource. The idle
  // thread calls `poll` periodically, but not after BeginFinalize. `poll` may call BeginAbort, and
  // must not block.
  Status Start(std::function<void()> poll);
  // Runs `call` on the call thread, with the call lock. The previous call must have returned.
  // Returns false if the handle is closed.
  bool Post(std::function<void()> call);

  Mutex& call_mutex() HORA_RETURNS_MUTEX(call_mutex_) { return call_mutex_; }

  // Returns null once the handle is closed.
  nccl::Comm get() const HORA_REQUIRES(call_mutex_) { return is_closed() ? nullptr : comm_.load(); }
  nccl::Result Create(int size, const nccl::UniqueId& id, int rank) HORA_REQUIRES(call_mutex_);

  // Closes the handle and aborts the communicator, if it still exists. Keeps the first cause.
  void BeginAbort(const Status& cause);
  Status failure() const;  // OK unless aborted
  bool is_aborted() const { return aborted_.load() != 0; }
  bool is_closed() const { return is_aborted() || finalizing_.load(); }
  void SleepUnlessAborted(TimePoint deadline);

  // Closes the handle and starts a graceful teardown, which waits for the enqueued operations.
  void BeginFinalize();
  // Returns false on timeout. Does not wait for a creation, which uses none of the caller's memory.
  bool AwaitShutdown(TimePoint deadline);

 private:
  bool StartThread(void (NcclHandle::*body)()) HORA_REQUIRES(mutex_);
  void ExitThread();
  void ServeCalls();
  void Poll();
  void InterruptCall();
  void Finalize();
  void Destroy(nccl::Result (*destroy)(nccl::Comm));  // only the first call has an effect

  // These two fields are released when the last thread of the handle exits. Another thread may use
  // them only if it holds the call lock and get() is not null.
  std::shared_ptr<const NcclLibrary> library_;
  std::function<void()> set_device_;

  Mutex poll_mutex_;  // locked before mutex_
  std::function<void()> poll_ HORA_GUARDED_BY(poll_mutex_);

  mutable Mutex mutex_;
  std::condition_variable changed_;
  std::function<void()> call_ HORA_GUARDED_BY(mutex_);  // posted or running
  int threads_ HORA_GUARDED_BY(mutex_) = 0;
  Status failure_ HORA_GUARDED_BY(mutex_);

  Mutex call_mutex_;
  std::atomic<nccl::Comm> comm_{nullptr};
  // With NCCL_COMM_BLOCKING=0, NCCL accesses these two after ncclCommInitRankConfig has returned.
  nccl::Comm created_ = nullptr;
  nccl::Config config_{};

  std::atomic<bool> is_creating_{false};
  std::atomic<bool> finalizing_{false};
  std::atomic<std::uint32_t> aborted_{0};  // a futex
};

}  // namespace hora
