// A lock-free set of file descriptors that a forked child must close.
#pragma once

#include <unistd.h>

#include <atomic>
#include <cstddef>
#include <vector>

namespace hora {

// The capacity is fixed. Descriptors beyond it are not recorded, so a forked child keeps them open
// until it exits. Thread-safe; CloseAll is async-signal-safe.
class CloseOnForkSet {
 public:
  explicit CloseOnForkSet(std::size_t capacity) : fds_(capacity) {}

  void Add(int fd) {
    for (std::atomic<int>& slot : fds_) {
      int empty = 0;
      if (slot.compare_exchange_strong(empty, fd + 1)) return;
    }
  }

  // Call before closing `fd`: its number may be reused immediately.
  void Remove(int fd) {
    for (std::atomic<int>& slot : fds_) {
      int stored = fd + 1;
      if (slot.compare_exchange_strong(stored, 0)) return;
    }
  }

  void CloseAll() const noexcept {
    for (const std::atomic<int>& slot : fds_) {
      if (const int stored = slot.load(); stored > 0) close(stored - 1);
    }
  }

 private:
  std::vector<std::atomic<int>> fds_;  // fd + 1, or 0 for an empty slot
};

}  // namespace hora
