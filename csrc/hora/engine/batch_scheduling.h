// Lets a thread wake without preempting the program's computation.
#pragma once

#include <sched.h>

namespace hora {

// Gives the calling thread the policy SCHED_BATCH while the scope exists. The thread keeps its
// share of the core, but after a wakeup it waits for the end of the running thread's time slice. A
// policy that the user has chosen stays in effect. Threads that start inside the scope inherit its
// policy.
class BatchSchedulingScope {
 public:
  explicit BatchSchedulingScope(bool is_enabled)
      : is_active_(is_enabled && sched_getscheduler(0) == SCHED_OTHER && SetPolicy(SCHED_BATCH)) {}
  ~BatchSchedulingScope() {
    if (is_active_) SetPolicy(SCHED_OTHER);
  }
  BatchSchedulingScope(const BatchSchedulingScope&) = delete;
  BatchSchedulingScope& operator=(const BatchSchedulingScope&) = delete;

 private:
  static bool SetPolicy(int policy) {
    const sched_param parameters{};
    return sched_setscheduler(0, policy, &parameters) == 0;
  }

  const bool is_active_;
};

}  // namespace hora
