#include "hora/base/cancellation.h"

#include <algorithm>
#include <utility>

namespace hora {
namespace {

constexpr Duration kCheckInterval = std::chrono::milliseconds(100);

thread_local CancellationScope* current_scope = nullptr;

}  // namespace

CancellationScope::CancellationScope(std::function<Status()> check) : check_(std::move(check)) {
  current_scope = this;
}

CancellationScope::~CancellationScope() { current_scope = nullptr; }

Status CheckCancelled() {
  if (current_scope == nullptr) return Status::Ok();
  // The check may run a signal handler, whose own blocking calls must not run the check again.
  CancellationScope* const scope = std::exchange(current_scope, nullptr);
  if (scope->status_.ok()) scope->status_ = scope->check_();
  current_scope = scope;
  return scope->status_;
}

TimePoint NextCancellationCheck(TimePoint deadline) {
  return current_scope == nullptr ? deadline : std::min(deadline, Now() + kCheckInterval);
}

}  // namespace hora
