#include "hora/collectives/network/concurrent_runner.h"

#include <algorithm>
#include <iterator>
#include <utility>

namespace hora {
namespace {

// A callback must return soon, because its thread may have to send heartbeats. If work remains
// after this many steps, the owner continues it.
constexpr int kMaxStepsInCallback = 4;

}  // namespace

// Holds the mutex, and records that the thread is inside the runner. The endpoint of any runner may
// run its callback during an access, so accesses nest.
class HORA_SCOPED_LOCK ConcurrentRunner::Access {
 public:
  explicit Access(ConcurrentRunner& runner) HORA_ACQUIRE(runner.mutex_)
      : runner_(runner), lock_(runner.mutex_) {}
  Access(ConcurrentRunner& runner, std::adopt_lock_t tag) HORA_REQUIRES(runner.mutex_)
      : runner_(runner), lock_(runner.mutex_, tag) {}
  ~Access() HORA_RELEASE() { ReplaceInnermost(outer_); }
  Access(const Access&) = delete;
  Access& operator=(const Access&) = delete;

  static bool IsInsideAny() { return innermost_ != nullptr; }
  static bool IsInside(const ConcurrentRunner& runner) {
    const Access* access = innermost_;
    while (access != nullptr && &access->runner_ != &runner) access = access->outer_;
    return access != nullptr;
  }
  std::unique_lock<std::mutex>& lock() { return lock_; }

 private:
  // A caller may change its thread between two accesses, so it must not keep the variable's
  // address.
  [[gnu::noinline]] static const Access* ReplaceInnermost(const Access* access) {
    return std::exchange(innermost_, access);
  }

  static inline thread_local const Access* innermost_ = nullptr;

  const ConcurrentRunner& runner_;
  const Access* const outer_ = ReplaceInnermost(this);
  MutexLock lock_;
};

ConcurrentRunner::ConcurrentRunner(Transport& transport, std::uint64_t context,
                                   const NetworkGroup& group, std::function<void()> wake)
    : endpoint_(transport.Open({.context = context, .wake = [this, wake = std::move(wake)] {
                                  if (AdvanceInCallback()) wake();
                                }})) {
  const Access access(*this);
  runner_.emplace(*endpoint_, group);
}

ConcurrentRunner::~ConcurrentRunner() {
  {
    const Access access(*this);
    is_closing_ = true;
  }
  callbacks_.Wait();
  const Access access(*this);
  runner_.reset();
}

void ConcurrentRunner::Start(NetworkCall call) {
  const Access access(*this);
  runner_->Start(std::move(call));
}

void ConcurrentRunner::Restart(NetworkCall call) {
  const Access access(*this);
  if (std::ranges::count(finished_, call.operation, &FinishedCall::operation) != 0) return;
  runner_->Cancel(call.operation);
  runner_->Start(std::move(call));
}

void ConcurrentRunner::Progress(std::vector<FinishedCall>& finished) {
  Access access(*this);
  if (exception_ != nullptr) std::rethrow_exception(exception_);
  if (needs_owner_.load()) needs_owner_.store(false);
  if (runner_->NeedsAttention()) Step(access);
  std::ranges::move(finished_, std::back_inserter(finished));
  finished_.clear();
}

bool ConcurrentRunner::NeedsAttention() const {
  return needs_owner_.load() || runner_->NeedsAttention();
}

void ConcurrentRunner::Cancel(std::uint64_t operation) {
  const Access access(*this);
  runner_->Cancel(operation);
  std::erase_if(finished_, [&](const FinishedCall& call) { return call.operation == operation; });
}

void ConcurrentRunner::Retire(std::uint64_t operation) { endpoint_->Retire(operation); }

RankSet ConcurrentRunner::AwaitedRanks(std::uint64_t operation) {
  const Access access(*this);
  return runner_->AwaitedRanks(operation);
}

void ConcurrentRunner::Step(Access& access) {
  runner_->Progress(finished_, &access.lock());
  const std::uint64_t transfers = runner_->completed_transfers();
  if (std::exchange(seen_transfers_, transfers) == transfers) return;
  last_transfer_.store(Now(), std::memory_order_relaxed);
}

bool ConcurrentRunner::AdvanceInCallback() {
  // A step of this thread has caused the completions, and its caller looks for them afterwards.
  if (Access::IsInside(*this)) return false;
  // A thread inside another runner may hold that runner's lock, for which this one's holder waits.
  if (!Access::IsInsideAny()) {
    mutex_.lock();
  } else if (!mutex_.try_lock()) {
    return true;
  }
  Access access(*this, std::adopt_lock);
  if (!runner_ || is_closing_) return false;
  callbacks_.Add();
  try {
    for (int i = 0; i < kMaxStepsInCallback && !exception_ && runner_->NeedsAttention(); ++i) {
      Step(access);
    }
  } catch (...) {
    exception_ = std::current_exception();
  }
  callbacks_.Done();
  // The last callback to return decides whether work remains.
  const bool leaves_work = callbacks_.is_done() && runner_->NeedsAttention();
  if (finished_.empty() && exception_ == nullptr && !leaves_work) return false;
  needs_owner_.store(true);
  return true;
}

}  // namespace hora
