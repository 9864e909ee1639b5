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

// Holds the mutex, and records the thread that does.
class HORA_SCOPED_LOCK ConcurrentRunner::Access {
 public:
  explicit Access(ConcurrentRunner& runner) HORA_ACQUIRE(runner.mutex_)
      : holder_(runner.holder_), lock_(runner.mutex_) {
    holder_.store(std::this_thread::get_id(), std::memory_order_relaxed);
  }
  Access(ConcurrentRunner& runner, std::adopt_lock_t tag) HORA_REQUIRES(runner.mutex_)
      : holder_(runner.holder_), lock_(runner.mutex_, tag) {
    holder_.store(std::this_thread::get_id(), std::memory_order_relaxed);
  }
  ~Access() HORA_RELEASE() { holder_.store({}, std::memory_order_relaxed); }
  Access(const Access&) = delete;
  Access& operator=(const Access&) = delete;

 private:
  std::atomic<std::thread::id>& holder_;
  const MutexLock lock_;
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
  const Access access(*this);
  if (exception_ != nullptr) std::rethrow_exception(exception_);
  if (needs_owner_.load()) needs_owner_.store(false);
  if (runner_->NeedsAttention()) Step();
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

void ConcurrentRunner::Step() {
  runner_->Progress(finished_);
  const std::uint64_t transfers = runner_->completed_transfers();
  if (std::exchange(seen_transfers_, transfers) == transfers) return;
  last_transfer_.store(Now(), std::memory_order_relaxed);
}

bool ConcurrentRunner::AdvanceInCallback() {
  // A step of this thread has caused the completions, and its caller looks for them afterwards.
  if (holder_.load(std::memory_order_relaxed) == std::this_thread::get_id()) return false;
  if (!mutex_.try_lock()) return true;
  const Access access(*this, std::adopt_lock);
  if (!runner_) return false;
  try {
    for (int i = 0; i < kMaxStepsInCallback && !exception_ && runner_->NeedsAttention(); ++i)
      Step();
  } catch (...) {
    exception_ = std::current_exception();
  }
  if (finished_.empty() && exception_ == nullptr && !runner_->NeedsAttention()) return false;
  needs_owner_.store(true);
  return true;
}

}  // namespace hora
