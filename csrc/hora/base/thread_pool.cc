#include "hora/base/thread_pool.h"

#include <exception>

#include "hora/base/check.h"
#include "hora/base/service_thread.h"
#include "hora/base/wait.h"

namespace hora {
namespace {

enum HelperState : std::uint32_t {
  kPolling = 0,  // the helper has no task
  kSleeping,     // the helper has no task, and sleeps
  kPosted,       // the first thread to change this state runs the task
  kWorking,      // the helper runs its task
  kAwaited,      // the helper runs its task, and the caller of Run sleeps
  kStopping,
};

// Waits until `state` is no longer `current`. Replaces it with `asleep` before sleeping, which asks
// the next writer for a futex wake.
void AwaitChange(std::atomic<std::uint32_t>& state, HelperState current, HelperState asleep) {
  if (SpinUntil(WaitPolicy{}, [&] { return state.load() != current; })) return;
  if (std::uint32_t expected = current; !state.compare_exchange_strong(expected, asleep)) return;
  while (state.load() == asleep) FutexWait(state, asleep, TimePoint::max());
}

void ChangeState(std::atomic<std::uint32_t>& state, HelperState next) {
  const std::uint32_t previous = state.exchange(next);
  if (previous == kSleeping || previous == kAwaited) FutexWakeAll(state);
}

bool TryClaim(std::atomic<std::uint32_t>& state, HelperState next) {
  std::uint32_t posted = kPosted;
  return state.compare_exchange_strong(posted, next);
}

}  // namespace

ThreadPool::ThreadPool(int size)
    : size_(size), helpers_(std::make_unique<Helper[]>(static_cast<std::size_t>(size - 1))) {}

ThreadPool::~ThreadPool() {
  for (int index = 1; index < size_; ++index) ChangeState(helper(index).state, kStopping);
  for (int index = 1; index < size_; ++index) {
    if (helper(index).thread.joinable()) helper(index).thread.join();
  }
}

void ThreadPool::Run(int count, Job job) {
  Check(count >= 1 && count <= size_, "a job has at most one task per thread");
  if (is_running_.exchange(true)) {
    for (int index = 0; index < count; ++index) job.call(job.task, index);
    return;
  }
  for (int index = 1; index < count; ++index) Post(index, job);
  job.call(job.task, 0);
  // The last helper was woken last, so it is the least likely to have begun.
  for (int index = count - 1; index >= 1; --index) {
    if (TryClaim(helper(index).state, kPolling)) job.call(job.task, index);
  }
  for (int index = 1; index < count; ++index) AwaitChange(helper(index).state, kWorking, kAwaited);
  is_running_.store(false);
}

void ThreadPool::Post(int index, Job job) {
  Helper& target = helper(index);
  target.job = job;
  ChangeState(target.state, kPosted);
  if (target.thread.joinable()) return;
  try {
    target.thread = StartServiceThread("hora-helper", [this, index] { Serve(index); });
  } catch (const std::exception&) {
    // The process is out of threads or memory. Run claims the task, and the next Post retries.
  }
}

void ThreadPool::Serve(int index) {
  Helper& self = helper(index);
  while (self.state.load() != kStopping) {
    if (TryClaim(self.state, kWorking)) {
      self.job.call(self.job.task, index);
      ChangeState(self.state, kPolling);
    }
    AwaitChange(self.state, kPolling, kSleeping);
  }
}

}  // namespace hora
