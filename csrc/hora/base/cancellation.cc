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
  Status& status = current_scope->status_;
  if (status.ok()) status = current_scope->check_();
  return status;
}

TimePoint NextCancellationCheck(TimePoint deadline) {
  return current_scope == nullptr ? deadline : std::min(deadline, Now() + kCheckInterval);
}

}  // namespace hora
