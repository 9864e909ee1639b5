// The further threads of a transport, which share its transfers if one thread cannot keep up.
#pragma once

#include <condition_variable>
#include <functional>
#include <list>
#include <thread>
#include <vector>

#include "hora/base/mutex.h"

namespace hora {

// Owns the threads, each of which starts when it is first needed. A woken thread calls `transfer`
// until that returns false, and then sleeps without spinning and without a timer. The transport
// must not depend on these threads: one that cannot start is omitted. Thread-safe. Only Stop
// blocks. An exception in `transfer` aborts the process, as in a NetworkThread.
class TransferThreads {
 public:
  explicit TransferThreads(std::function<bool()> transfer) : transfer_(std::move(transfer)) {}
  ~TransferThreads() { Stop(); }
  TransferThreads(const TransferThreads&) = delete;
  TransferThreads& operator=(const TransferThreads&) = delete;

  void SetLimit(int threads);
  // Wakes threads until `count` are about to call `transfer`, or all are awake.
  void Wake(int count) noexcept;
  // Joins the threads. Later calls of Wake have no effect.
  void Stop();

 private:
  struct Thread {
    std::condition_variable wakeup;
    bool is_woken = false;
    std::jthread handle;
  };

  void StartThread() HORA_REQUIRES(mutex_);
  void Serve(Thread& self) noexcept;

  const std::function<bool()> transfer_;
  Mutex mutex_;
  std::list<Thread> threads_ HORA_GUARDED_BY(mutex_);
  // The last thread is woken first, because its core's cache is the most likely to be warm.
  std::vector<Thread*> sleeping_ HORA_GUARDED_BY(mutex_);
  int limit_ HORA_GUARDED_BY(mutex_) = 0;
  int waking_ HORA_GUARDED_BY(mutex_) = 0;  // threads that have been woken, but do not run yet
  bool is_stopping_ HORA_GUARDED_BY(mutex_) = false;
};

}  // namespace hora
