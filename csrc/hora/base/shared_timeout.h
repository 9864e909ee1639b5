// A timeout that can be changed while the job runs.
#pragma once

#include <atomic>
#include <chrono>
#include <memory>

#include "hora/base/clock.h"

namespace hora {

// Copies share one value, and every wait reads the value when it starts. Thread-safe.
class SharedTimeout {
 public:
  template <class Count, class Unit>
  explicit(false) SharedTimeout(std::chrono::duration<Count, Unit> limit)
      : limit_(std::make_shared<std::atomic<Duration::rep>>(Duration(limit).count())) {}

  explicit(false) operator Duration() const {
    return Duration(limit_->load(std::memory_order_relaxed));
  }
  double seconds() const { return Seconds(Duration(*this)); }

  void Set(Duration limit) const { limit_->store(limit.count(), std::memory_order_relaxed); }

 private:
  std::shared_ptr<std::atomic<Duration::rep>> limit_;
};

inline bool operator==(const SharedTimeout& a, const SharedTimeout& b) {
  return Duration(a) == Duration(b);
}

}  // namespace hora
