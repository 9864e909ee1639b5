// How long to wait for other ranks.
#pragma once

#include <atomic>
#include <chrono>
#include <memory>

#include "hora/base/clock.h"

namespace hora {

// A length of time that may change while the job runs: copies share it, and whoever begins to wait
// asks anew. Any thread.
class SharedTimeout {
 public:
  template <class Count, class Unit>
  explicit(false) SharedTimeout(std::chrono::duration<Count, Unit> limit)
      : limit_(std::make_shared<std::atomic<Duration::rep>>(Duration(limit).count())) {}

  explicit(false) operator Duration() const {
    return Duration(limit_->load(std::memory_order_relaxed));
  }
  double seconds() const { return std::chrono::duration<double>(Duration(*this)).count(); }

  void Set(Duration limit) const { limit_->store(limit.count(), std::memory_order_relaxed); }

 private:
  std::shared_ptr<std::atomic<Duration::rep>> limit_;
};

inline bool operator==(const SharedTimeout& one, const SharedTimeout& other) {
  return Duration(one) == Duration(other);
}

}  // namespace hora
