// Runs the collectives of a torch.distributed group without waiting for their negotiation.
#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <memory>
#include <span>
#include <vector>

#include "hora/base/clock.h"
#include "hora/collectives/network/concurrent_runner.h"
#include "hora/engine/lanes/call_path.h"
#include "hora/engine/resources/process_set_network.h"
#include "hora/observe/observer.h"
#include "hora/observe/time_account.h"
#include "hora/queue/tensor_queue.h"
#include "hora/wire/control_message.h"
#include "hora/wire/response.h"

namespace hora {

// All ranks make these calls in the same order, so the data of a call leaves at once, tagged with
// the call's number and a hash of its arguments. Ranks that disagree exchange no data.
//
// The negotiator checks the calls alongside, in batches. Its *verdict* reports mismatches, late
// ranks and shutdowns as for any other operation, and cancels a call that cannot finish. If a call
// finishes before its verdict, its handle completes, and Outcome::confirmation gets the verdict.
class DirectCalls final : public CallPath {
 public:
  // The options describe errors. The other arguments must outlive this object.
  DirectCalls(ProcessSetNetwork& network, EndpointWaiterOptions options, TensorQueue& queue,
              Observer& observer, GroupAccount& account);
  ~DirectCalls() override;

  bool Executes(const TensorEntry& entry) const override;
  Status Admit(std::span<TensorEntry* const> fresh, Negotiator& negotiator, TimePoint now) override;
  Duration RecordArrival(const TensorEntry& entry, const LastArrival& last, TimePoint now) override;
  void Confirm(const TensorEntry& entry, const Response& response) override;
  void Reject(const TensorEntry& entry, const Status& error) override;
  bool NeedsAttention() const override;
  TimePoint NextDeadline() const override;
  void FinishLastCalls(Negotiator& negotiator) override;
  bool ReceiveAfterFailure(const TensorEntry& entry) override;
  void Drop() override;

 private:
  struct Call;

  void OpenRunner();
  void Add(TensorEntry* entry, TimePoint now);
  Status Advance(TimePoint now);
  void SubmitUnchecked(Negotiator& negotiator, TimePoint now);
  Call& CallOf(const TensorEntry& entry);
  void StartCalls();
  bool NeedsVerdictToStart(const Call& call) const;
  const NetworkCall& Sign(Call& call) const;
  void Restart(Call& call);
  void Finish(const FinishedCall& finished);
  void Settle(Call& call);
  Status CheckOldest(TimePoint now);

  ProcessSetNetwork& network_;
  const EndpointWaiterOptions options_;
  TensorQueue& queue_;
  Observer& observer_;
  GroupAccount& account_;
  std::unique_ptr<ConcurrentRunner> runner_;  // created by the first call
  std::atomic<const ConcurrentRunner*> published_runner_{nullptr};

  std::deque<std::unique_ptr<Call>> calls_;  // ascending, from the oldest that is not settled
  std::size_t unstarted_ = 0;                // the last calls, which have not started
  std::size_t unchecked_ = 0;                // the last calls, which the negotiator has not seen
  std::vector<Call*> running_;
  std::vector<FinishedCall> finished_;
  std::uint64_t history_ = 0;  // the sum of Call::term over all calls that have not mismatched
  TimePoint check_at_ = TimePoint::max();
  std::atomic<bool> has_news_{false};  // a verdict may allow a call to start or to fail the set

  // The calls that have finished since the last SubmitUnchecked, and the time spent in them.
  std::int64_t recent_calls_ = 0;
  Duration recent_time_{};

  TimePoint seen_transfer_{};
  TimePoint stalls_at_ = TimePoint::max();
};

}  // namespace hora
