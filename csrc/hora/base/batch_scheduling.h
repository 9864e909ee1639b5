// Lets a thread wake without preempting the program's computation.
#pragma once

#include <sched.h>

namespace hora {

// Gives the calling thread the policy SCHED_BATCH while the scope exists. The thread keeps its
// share of the core, but after a wakeup it waits for the end of the running thread's time slice. A
// policy that the user has chosen stays in effect.
class BatchSchedulingScope {
 public:
  // Suspends the calling thread's scope, so that a new thread does not inherit the policy.
  class Suspension {
   public:
    Suspension() {
      if (is_thread_in_scope_) SetPolicy(SCHED_OTHER);
    }
    ~Suspension() {
      if (is_thread_in_scope_) SetPolicy(SCHED_BATCH);
    }
    Suspension(const Suspension&) = delete;
    Suspension& operator=(const Suspension&) = delete;
  };

  explicit BatchSchedulingScope(bool is_enabled)
      : is_active_(is_enabled && sched_getscheduler(0) == SCHED_OTHER && SetPolicy(SCHED_BATCH)) {
    if (is_active_) is_thread_in_scope_ = true;
  }
  ~BatchSchedulingScope() { End(); }
  BatchSchedulingScope(const BatchSchedulingScope&) = delete;
  BatchSchedulingScope& operator=(const BatchSchedulingScope&) = delete;

  bool is_active() const { return is_active_; }
  // Restores the policy before the scope is destroyed.
  void End() {
    if (!is_active_) return;
    is_active_ = is_thread_in_scope_ = false;
    SetPolicy(SCHED_OTHER);
  }

 private:
  static bool SetPolicy(int policy) {
    const sched_param parameters{};
    return sched_setscheduler(0, policy, &parameters) == 0;
  }

  static inline thread_local bool is_thread_in_scope_ = false;
  bool is_active_;
};

}  // namespace hora
