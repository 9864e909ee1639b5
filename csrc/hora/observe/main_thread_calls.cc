#include "hora/observe/main_thread_calls.h"

namespace hora {

MainThreadCalls& MainThreadCalls::Instance() {
  static constinit MainThreadCalls calls;
  return calls;
}

void MainThreadCalls::Start(TimePoint now) {
  history.Start(now, {}, {});
  turns.store(0);
  is_background_last.store(false);
}

void MainThreadCalls::Add(bool is_background) {
  if (is_background) return is_background_last.store(true, std::memory_order_relaxed);
  if (is_background_last.load() && is_background_last.exchange(false)) ++turns;
  if (const TimePoint now = Now(); history.Add(1, now)) history.EndInterval(now, {}, {});
}

}  // namespace hora
