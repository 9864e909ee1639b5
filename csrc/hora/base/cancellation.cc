#include "hora/base/cancellation.h"

#include <algorithm>
#include <utility>

namespace hora {
namespace {

constexpr Duration kBetweenQuestions = std::chrono::milliseconds(100);

thread_local CancellationScope* whom_to_ask = nullptr;

}  // namespace

CancellationScope::CancellationScope(std::function<Status()> ask) : ask_(std::move(ask)) {
  whom_to_ask = this;
}

CancellationScope::~CancellationScope() { whom_to_ask = nullptr; }

Status CheckCancelled() {
  if (whom_to_ask == nullptr) return Status::Ok();
  Status& answer = whom_to_ask->answer_;
  if (answer.ok()) answer = whom_to_ask->ask_();
  return answer;
}

TimePoint NextCancellationCheck(TimePoint deadline) {
  return whom_to_ask == nullptr ? deadline : std::min(deadline, Now() + kBetweenQuestions);
}

}  // namespace hora
