// A named thread that runs a poll loop. The thread blocks signals and can be woken.
#pragma once

#include <atomic>
#include <functional>
#include <thread>

#include "hora/base/status.h"
#include "hora/base/unique_fd.h"

namespace hora {

// Owns the thread and an eventfd. Wake() and stopping() are thread-safe; only the owner may call
// Start and Stop. The thread's body must check stopping() whenever wake_fd() is readable.
class NetworkThread {
 public:
  NetworkThread() = default;
  ~NetworkThread() { Stop(); }
  NetworkThread(const NetworkThread&) = delete;
  NetworkThread& operator=(const NetworkThread&) = delete;

  // Returns kResource if the process is out of threads or descriptors. An exception in `body`
  // aborts the process, because peers detect a dead process at once but an unresponsive process
  // only after a timeout.
  Status Start(const char* name, std::function<void()> body);
  void Stop();  // asks the thread to stop and joins it

  bool stopping() const { return stopping_.load(); }
  int wake_fd() const { return wake_.get(); }
  void Wake() const;
  void ClearWake() const;  // resets wake_fd() to not readable

  void CloseInForkedChild() noexcept;

 private:
  std::atomic<bool> stopping_{false};
  UniqueFd wake_;
  std::jthread thread_;
};

}  // namespace hora
