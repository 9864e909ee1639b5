// Negotiator: a pure state machine that decides which named operations are ready on all ranks.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/negotiation/arrival_order.h"
#include "hora/negotiation/pending_submissions.h"
#include "hora/negotiation/readiness_table.h"
#include "hora/negotiation/ready_op.h"
#include "hora/negotiation/response_cache.h"
#include "hora/negotiation/slot_history.h"
#include "hora/negotiation/stall_detector.h"
#include "hora/negotiation/tree_position.h"
#include "hora/tensor/rank_map.h"
#include "hora/wire/control_message.h"

namespace hora {

struct NegotiatorOptions {
  TreePosition position;
  std::uint32_t cache_capacity = 65536;  // equal on all ranks
  // Larger batches are split into several messages. Must be well below kMaxFrameBytes.
  std::size_t max_batch_bytes = 1u << 20;
  Duration stall_warning = std::chrono::seconds(10);
  SharedTimeout stall_abort = std::chrono::seconds(300);
  RankMap global_ranks;                                            // for errors
  std::string stall_advice = "increase HORA_STALL_ABORT_SECONDS";  // the remedy in stall errors
  // Returns the time before which the stall timer of a pending entry does not start. It may return
  // TimePoint::max() until it knows that time. If empty, all timers start at the submission.
  std::function<TimePoint(const TensorEntry*)> earliest_stall_start;
};

// The output of the negotiator. For each agreement in turn, the caller sends the messages and then
// executes the operations. The caller then sends the remaining messages and reports errors.
struct NegotiatorActions {
  struct Outgoing {
    int neighbor = -1;  // parent or child rank
    ControlMessage message;
    bool urgent = false;  // wake the neighbor even if it has nothing pending
  };
  std::vector<Outgoing> send;
  std::vector<ReadyOp> execute;  // in the same order on every rank
  // The end of each agreement in `execute` and `send`. Timing decides how many agreements arrive
  // together, so anything that all ranks must compute identically, such as fusion, must use one
  // agreement at a time. A rank reads no messages while it executes, so the caller must not wait
  // for a later agreement to be sent before it executes an earlier one.
  struct AgreementEnd {
    std::size_t execute = 0;
    std::size_t send = 0;
    LastArrival last{};
  };
  std::vector<AgreementEnd> agreement_ends;
  // A tuning that every rank applies starting with execute[first].
  struct NewTuning {
    std::size_t first = 0;
    Tuning tuning;
  };
  std::vector<NewTuning> tunings;
  std::vector<StallSummary> stalled;  // stall warnings to log
  // A pending submission of this rank that can never be agreed.
  struct Rejection {
    std::string name;
    Status status;
    TensorEntry* entry = nullptr;
  };
  std::vector<Rejection> reject;
  Status failure;  // if not OK, negotiation has ended and all pending operations must fail

  bool empty() const;
  void clear();
};

// Owns the readiness table, the response cache and the stall detector of one rank. It has no
// thread, socket or clock and never blocks: equal inputs give equal outputs. Not thread-safe. A
// protocol violation by a neighbor sets `failure` and aborts all ranks.
//
// A rank reports a name to its parent once its whole subtree has submitted the name. A rank thus
// handles O(fan-out) messages per round, and has no urgent work while it has submitted nothing. The
// root agrees on a name once the root has submitted it and every child has reported it.
class Negotiator {
 public:
  explicit Negotiator(NegotiatorOptions options);
  Negotiator(const Negotiator&) = delete;
  Negotiator& operator=(const Negotiator&) = delete;

  // Submits an operation of this rank. The name must not be pending; the queue checks that. The
  // operation later appears, with `entry`, in `execute` or `reject`, unless `failure` is set. A
  // request that matches the cache is neither validated again nor copied. For `call_us`, see
  // LastArrival. The `call` of a join is its cause; see Joined.
  void Submit(const Request& request, TimePoint now, TensorEntry* entry = nullptr,
              std::uint32_t call_us = 0);

  // Returns the cache slot whose response matches `request`, or -1. Also returns -1 if this rank
  // has a pending operation or negotiation has ended. Ranks that get the same slot at the same
  // agreement_count() may execute its response without calling Submit.
  int FindSlotIfIdle(const Request& request);

  // Root only. Sends `tuning` with the next agreement.
  void Retune(const Tuning& tuning);

  // Handles a message from the parent or a child.
  void Receive(int neighbor, ControlMessage message, TimePoint now);

  // Lets the timers of the pending torch.distributed calls start later. `start_of` gets the start
  // of the oldest timer, and returns that time or a later one that is not in the future.
  void RestartCallTimers(const std::function<TimePoint(TimePoint)>& start_of);

  // Runs the stall timers. Call it when NextDeadline() has passed.
  void Tick(TimePoint now);
  // Excludes the time since the last event from the stall timers, because the process was stopped.
  void SkipTimeUntil(TimePoint now);
  TimePoint NextDeadline() const;  // TimePoint::max() if no timer is running

  // Starts the shutdown of this rank. With nothing pending, the negotiator closes immediately.
  // Otherwise pending operations may still be agreed: keep passing events until closed().
  void Leave();
  // True once any rank's shutdown has taken effect here. No operation is pending then, and every
  // later Submit is rejected. The rank may exit once its messages are sent.
  bool closed() const { return closed_by_ >= 0; }
  int closed_by() const { return closed_by_; }  // the first rank that shut down, or -1

  // Aborts all ranks with `status`, after a fatal error on this rank.
  void Fail(Status status);

  // Replaces `actions` with the output of all events since the last call. Submissions are batched
  // into one Readiness for the parent, and ready names into one Agreement for the children.
  void Take(NegotiatorActions& actions);

  // The number of names that this rank has submitted and that are not yet agreed.
  std::size_t pending_count() const { return pending_.size(); }
  std::size_t cached_count() const { return cache_.size(); }
  std::uint64_t agreement_count() const { return sequence_; }
  // The caches of all ranks are equal at the same agreement_count().
  const ResponseCache& cache() const { return cache_; }

 private:
  // The root passes its own stall probes and summaries to these methods too.
  void On(int child, Readiness readiness, TimePoint now);
  void On(int parent, Agreement agreement, TimePoint now);
  void On(int child, StallReport report, TimePoint now);
  void On(int parent, StallProbe probe, TimePoint now);
  void On(int parent, StallSummary summary, TimePoint now);
  void On(int neighbor, ::hora::Leave leave, TimePoint now);
  void On(int neighbor, Abort abort, TimePoint now);
  void On(int child, Joined joined, TimePoint now);

  // These methods add a contribution to the table, translating cache slots that were reassigned.
  Status CollectSlots(int contributor, const SlotSet& slots, std::uint64_t agreements_seen);
  Status CollectSlot(int contributor, int slot, std::uint64_t agreements_seen);
  Status CollectRequest(int contributor, SubtreeRequest request);
  Status CollectSubtree(int contributor, SubtreeRequest request, std::uint64_t agreements_seen);

  void SubmitUncached(Request request, int slot, TimePoint now, TensorEntry* entry);
  void Decide();           // root: agrees on everything that is ready
  void ReportReadiness();  // other ranks: report everything that is ready to the parent
  Status Apply(Agreement agreement);
  Status Apply(Response response);
  void CacheResponse(const SharedResponse& response);

  void AddJoined(Joined joined);
  void RenewJoin();

  void RenewCalls(std::span<const ReadyOp> agreed);
  TimePoint StallStartOf(const PendingSubmissions::Record& record, TimePoint now) const;
  void ReportStall(const PendingSubmissions::Record& record, std::uint32_t probe, TimePoint now);
  void HandleStallReport(StallReport report, TimePoint now);
  void AdvanceStalls(TimePoint now);
  const PendingSubmissions::Record* FirstToTimeOut() const;  // null if nothing is pending
  TimePoint RootAbortDeadline(const PendingSubmissions::Record& record) const;
  TimePoint OwnReportTime(const PendingSubmissions::Record& record) const;
  TimePoint RootReplyDeadline() const;
  void WarnRootUnresponsive(TimePoint now);

  void CloseBy(int rank);
  void Reject(const std::string& name, std::string_view op_text, TensorEntry* entry);
  void Broadcast(const ControlMessage& message, bool urgent);  // to the children
  void ToParent(ControlMessage message, bool urgent);
  void FailOnViolation(int neighbor, const Status& problem);
  void PropagateAbort(Abort abort, int except);

  int ContributorOf(int neighbor) const;  // index of a child in contributors_, or -1
  bool is_root() const { return position_.is_root(); }
  bool failed() const { return !failure_.ok(); }

  TreePosition position_;
  StallLimits limits_;
  RankMap global_ranks_;
  std::string stall_advice_;
  std::function<TimePoint(const TensorEntry*)> earliest_stall_start_;
  std::vector<RankRange> contributors_;
  const std::size_t max_batch_bytes_;
  std::vector<std::uint64_t> seen_by_;  // per contributor: its latest agreements_seen
  ArrivalOrder arrivals_;
  ReadinessTable table_;
  ResponseCache cache_;
  SlotHistory history_;
  PendingSubmissions pending_;
  StallDetector stalls_;
  std::vector<StallReport> stall_reports_;  // not yet sent to the parent
  TimePoint next_reminder_ = TimePoint::max();
  TimePoint last_tick_ = TimePoint::min();
  TimePoint root_replied_at_ = TimePoint::min();  // last stall probe or summary from the root
  std::uint64_t sequence_ = 0;                    // agreements applied
  std::uint64_t join_ended_at_ = 0;               // sequence number of the last join
  int last_joined_ = -1;                          // root: the rank that joined last
  std::string join_cause_;                        // root: the first cause of the pending join
  std::optional<Tuning> next_tuning_;             // root: for the next agreement
  TimePoint now_{};                               // time of the last event
  int closed_by_ = -1;
  Status failure_;
  NegotiatorActions actions_;
};

}  // namespace hora
