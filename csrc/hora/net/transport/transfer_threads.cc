#include "hora/net/transport/transfer_threads.h"

#include <exception>
#include <utility>

#include "hora/base/service_thread.h"

namespace hora {

void TransferThreads::SetLimit(int threads) {
  const MutexLock lock(mutex_);
  limit_ = threads;
}

void TransferThreads::Wake(int count) noexcept {
  const MutexLock lock(mutex_);
  while (waking_ < count && !is_stopping_) {
    if (sleeping_.empty() && std::cmp_less(threads_.size(), limit_)) StartThread();
    if (sleeping_.empty()) return;
    Thread& thread = *sleeping_.back();
    sleeping_.pop_back();
    ++waking_;
    thread.is_woken = true;
    thread.wakeup.notify_one();
  }
}

void TransferThreads::StartThread() {
  try {
    sleeping_.reserve(threads_.size() + 1);
    std::list<Thread> started(1);
    Thread& thread = started.front();
    thread.handle = StartServiceThread("hora-transfer", [this, &thread] { Serve(thread); });
    sleeping_.push_back(&thread);
    threads_.splice(threads_.end(), started);
  } catch (const std::exception&) {  // the process is out of threads or memory
    limit_ = static_cast<int>(threads_.size());
  }
}

void TransferThreads::Serve(Thread& self) noexcept {
  MutexLock lock(mutex_);
  for (;;) {
    self.wakeup.wait(lock, [&]() HORA_REQUIRES(mutex_) { return self.is_woken || is_stopping_; });
    if (is_stopping_) return;
    self.is_woken = false;
    --waking_;
    for (bool has_work = true; has_work && !is_stopping_;) {
      lock.unlock();
      has_work = transfer_();
      lock.lock();
    }
    sleeping_.push_back(&self);
  }
}

void TransferThreads::Stop() {
  std::list<Thread> threads;
  {
    const MutexLock lock(mutex_);
    is_stopping_ = true;
    threads.swap(threads_);
    for (Thread& thread : threads) thread.wakeup.notify_one();
  }
  for (Thread& thread : threads) thread.handle.join();
}

}  // namespace hora
