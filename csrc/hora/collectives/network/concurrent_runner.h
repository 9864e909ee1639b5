// A CollectiveRunner whose calls advance while their owner sleeps.
#pragma once

#include <atomic>
#include <cstdint>
#include <exception>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/mutex.h"
#include "hora/base/wait_group.h"
#include "hora/collectives/network/collective_runner.h"
#include "hora/net/transport/transport.h"

namespace hora {

// The thread that completes a message, usually the transport's, also reduces it and posts the next
// messages. The owner thus wakes once per call instead of once per message. Several threads may
// do that at the same time, because the lock is released for reductions and transfers.
//
// Owns the endpoint and the runner. The methods behave like those of CollectiveRunner and Endpoint,
// and only one thread at a time may call them. They may wait for one bounded step of another
// thread. After each of them, the owner must check NeedsAttention before it sleeps.
class ConcurrentRunner {
 public:
  // `wake` is called like EndpointOptions::wake, if NeedsAttention may have become true.
  ConcurrentRunner(Transport& transport, std::uint64_t context, const NetworkGroup& group,
                   std::function<void()> wake);
  ~ConcurrentRunner();

  void Start(NetworkCall call);
  // Cancels a call and starts it again, unless it has finished.
  void Restart(NetworkCall call);
  // Also appends the calls that other threads have finished, and rethrows their exception.
  void Progress(std::vector<FinishedCall>& finished);
  bool NeedsAttention() const;  // thread-safe
  void Cancel(std::uint64_t operation);
  void Retire(std::uint64_t operation);

  RankSet AwaitedRanks(std::uint64_t operation);
  // Returns when a transfer last completed. A call is stalled if this time does not change.
  TimePoint last_transfer() const { return last_transfer_.load(std::memory_order_relaxed); }

 private:
  class Access;

  void Step(Access& access) HORA_REQUIRES(mutex_);
  bool AdvanceInCallback();  // returns whether the owner is needed

  Mutex mutex_;
  WaitGroup callbacks_;  // those that use runner_
  bool is_closing_ HORA_GUARDED_BY(mutex_) = false;
  std::vector<FinishedCall> finished_ HORA_GUARDED_BY(mutex_);
  std::exception_ptr exception_ HORA_GUARDED_BY(mutex_);
  std::uint64_t seen_transfers_ HORA_GUARDED_BY(mutex_) = 0;
  std::atomic<bool> needs_owner_{false};
  std::atomic<TimePoint> last_transfer_{};
  std::optional<CollectiveRunner> runner_;  // empty only during construction and destruction
  std::unique_ptr<Endpoint> endpoint_;      // declared last: its callback uses the fields above
};

}  // namespace hora
