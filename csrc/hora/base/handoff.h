// Lets a thread return from a wait while the work that it has begun continues on another thread.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/mutex.h"
#include "hora/base/wait.h"

namespace hora {

// A collective cannot be stopped halfway, but the thread that runs it must return at its deadline.
// Run therefore calls its *task* on a fiber. If the task is still busy at the deadline, its next
// HandOffIfDue moves the fiber to a new thread, which finishes it.
//
// Code that may reach a handoff must keep nothing that belongs to its thread across it: no address
// of a thread-local variable, no GIL, no current CUDA device, and no exception that it is handling.
// It may hold a Mutex, because a default mutex on Linux does not check who unlocks it.
//
// Owns the fibers and those threads. Thread-safe.
class HandoffRunner {
 public:
  // A task runs at least this long before a handoff, so that a caller which polls with short
  // timeouts starts no threads for healthy transfers.
  static constexpr Duration kMinRunTime = std::chrono::milliseconds(50);

  HandoffRunner();
  ~HandoffRunner();  // calls Join
  HandoffRunner(const HandoffRunner&) = delete;
  HandoffRunner& operator=(const HandoffRunner&) = delete;

  // Calls a copy of `task`, and returns its result or throws its exception. The task must return
  // once the deadline has passed, and must not refer to the caller's stack.
  //
  // If a task with this key has been handed off, by this call or an earlier one, waits for it like
  // Await, and then calls `task` again.
  template <class Task>
  WakeReason Run(const void* key, TimePoint deadline, TimePoint now, const Task& task) {
    const auto call_copy = [](const void* original) {
      const Task copy = *static_cast<const Task*>(original);
      return copy();
    };
    return Run(key, deadline, now, call_copy, &task);
  }

  // Waits until no thread runs a task with this key that was handed off (kWoken), until the
  // deadline, or until a signal arrives.
  WakeReason Await(const void* key, TimePoint deadline);

  // Waits for all tasks that have been handed off.
  void Join();

  struct Worker;  // a fiber and its present task

 private:
  struct Successor;
  using Call = WakeReason (*)(const void* task);

  WakeReason Run(const void* key, TimePoint deadline, TimePoint now, Call call, const void* task);
  // Returns nullopt after a handoff.
  std::optional<WakeReason> RunOnce(const void* key, TimePoint handoff_at, Call call,
                                    const void* task);
  bool StartSuccessor(const void* key, std::unique_ptr<Worker>& worker);

  std::atomic<Worker*> idle_worker_{nullptr};  // owned
  std::atomic<bool> has_successors_{false};
  Mutex mutex_;
  std::vector<std::shared_ptr<Successor>> successors_ HORA_GUARDED_BY(mutex_);
};

// Outside a task, and after its handoff, the next three functions have no effect.

// Returns the time until which the caller may sleep before HandOffIfDue; at most `deadline`.
TimePoint NextHandoff(TimePoint deadline);
// Continues the calling task on a new thread if its deadline has passed. Code that waits for other
// ranks, or that runs for long, must call this function regularly.
void HandOffIfDue();
// Does so at once, ahead of a long wait during which the task cannot change its thread.
void HandOffNow();

// Calls `function`, which must not throw, on the stack of the calling thread, even from a task.
// Python needs that, because it compares the stack pointer with the bounds of the thread's stack.
void CallOnThreadStack(const std::function<void()>& function);

// Returns a variable that is thread-local, except that each task has its own, which follows it.
void*& TaskLocalPointer();

}  // namespace hora
