// Stops a thread in the middle of its work on a buffer, to test what other threads do meanwhile.
#pragma once

#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <csignal>
#include <cstddef>
#include <cstdint>
#include <fstream>
#include <functional>
#include <string>
#include <thread>

#include "hora/base/int_math.h"
#include "hora/base/wait.h"
#include "support/awaiting.h"

namespace hora {

// Protects the first page that begins at or after `address`. A thread that accesses the page in
// user space sleeps until Resume, and then continues. Only one object may exist at a time.
class PausedPage {
 public:
  explicit PausedPage(void* address)
      : page_(reinterpret_cast<void*>(RoundUp(reinterpret_cast<std::uintptr_t>(address), bytes_))) {
    state_.store(kArmed);
    struct sigaction action {};
    action.sa_handler = [](int) {
      std::uint32_t armed = kArmed;
      state_.compare_exchange_strong(armed, kPaused);
      while (state_.load() == kPaused) FutexWait(state_, kPaused, TimePoint::max());
    };
    sigaction(SIGSEGV, &action, &previous_);
    mprotect(page_, bytes_, PROT_NONE);
  }
  ~PausedPage() {
    Resume();
    sigaction(SIGSEGV, &previous_, nullptr);
  }
  PausedPage(const PausedPage&) = delete;
  PausedPage& operator=(const PausedPage&) = delete;

  bool AwaitThread() const {
    return Eventually([] { return state_.load() == kPaused; });
  }
  void Resume() {
    mprotect(page_, bytes_, PROT_READ | PROT_WRITE);
    state_.store(kResumed);
    FutexWakeAll(state_);
  }

  // Calls `function` on another thread, and resumes once that thread sleeps or has finished.
  // Returns whether the function has waited for the paused thread.
  bool IsAwaitedBy(const std::function<void()>& function) {
    std::atomic<pid_t> id{0};
    std::atomic<bool> has_returned{false};
    const std::jthread thread([&] {
      id.store(gettid());
      function();
      has_returned.store(true);
    });
    Eventually([&] { return has_returned.load() || (id.load() != 0 && IsAsleep(id.load())); });
    const bool has_waited = !has_returned.load();
    Resume();
    return has_waited;
  }

 private:
  static constexpr std::uint32_t kArmed = 0, kPaused = 1, kResumed = 2;

  static bool IsAsleep(pid_t id) {
    std::string status;
    std::getline(std::ifstream("/proc/self/task/" + std::to_string(id) + "/stat"), status);
    return status.find(") S ") != std::string::npos;
  }

  static inline std::atomic<std::uint32_t> state_{kResumed};

  const std::size_t bytes_ = static_cast<std::size_t>(sysconf(_SC_PAGESIZE));
  void* const page_;
  struct sigaction previous_ {};
};

}  // namespace hora
