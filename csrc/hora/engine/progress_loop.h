// The progress loop of a process set: moves operations from the queue through negotiation to a
// lane.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "hora/base/mutex.h"
#include "hora/base/status.h"
#include "hora/engine/call_sequence.h"
#include "hora/engine/control_plane.h"
#include "hora/engine/lanes/bulk_lane.h"
#include "hora/engine/lanes/call_path.h"
#include "hora/engine/lanes/executor.h"
#include "hora/engine/lanes/p2p_lane.h"
#include "hora/engine/resources/process_set_options.h"
#include "hora/engine/stall_log.h"
#include "hora/negotiation/negotiator.h"
#include "hora/observe/time_account.h"
#include "hora/queue/tensor_queue.h"
#include "hora/shm/fast_agreement.h"
#include "hora/shm/symmetric_memory.h"

namespace hora {

// Between hosts, a batch of this size is worth its negotiation and the steps that start and end it.
inline constexpr std::size_t kNetworkBatchBytes = 1u << 20;
// Small gradients accumulate to this size even if the link is idle. A batch costs about 0.5 ms of
// CPU time, and a link of 1 Gbit/s carries this size in 2 ms.
inline constexpr std::size_t kMinBatchBytes = 256u << 10;

// Owns the control plane, the negotiator, the call path, the urgent lane and their mutex, the
// *progress lock*. Has no thread: ProcessSet decides which thread takes the lock and calls Step.
// The methods that do not require the lock are thread-safe.
class ProgressLoop {
 public:
  // The parts of the set that threads also use without the progress lock. They outlive every Step.
  struct Shared {
    TensorQueue& queue;
    GroupAccount& account;
    const CallSequence& calls;
    BulkLane& bulk;
    P2pLane& p2p;
    std::function<GroupLabels()> labels;
  };
  // A thread in ProcessSet::Wait.
  struct Waiter {
    const Handle& handle;
    TimePoint deadline;
  };

  ProgressLoop(const ProcessSetOptions& options, const WaitPolicy& wait_policy,
               const std::shared_ptr<ErrorFeedbackStore>& error_feedback, Shared shared);

  Mutex& mutex() HORA_RETURNS_MUTEX(mutex_) { return mutex_; }
  CallPath& call_path() HORA_REQUIRES(mutex_) { return *call_path_; }

  // Runs one iteration, and blocks while urgent operations run. `waiter` describes the calling
  // thread, and may be null. An error is fatal for the set.
  Status Step(const Waiter* waiter) HORA_REQUIRES(mutex_);
  // Tells the neighbors in the control tree that this rank leaves.
  void SendShutdown(Duration timeout) HORA_REQUIRES(mutex_);

  bool HasWork() const;  // true if Step has work to do
  // Between hosts, fresh submissions wait for further ones while one of these returns true.
  bool DefersSubmissions() const;
  bool AwaitsMoreSubmissions() const;
  void EndDeferral() { is_deferral_ended_.store(true); }  // until Step has taken the submissions
  bool IsDirect(const TensorEntry& entry) const { return call_path_->Executes(entry); }
  bool is_backed_up() const { return backed_up_.load(); }
  // Returns true once another rank has left, and the lanes have received the last agreement.
  bool has_peer_left() const { return has_peer_left_.load(); }
  TimePoint next_tick() const { return next_tick_.load(); }  // Step must be called by then
  TimePoint next_step() const;  // next_tick(), or the earlier end of AwaitsMoreSubmissions
  void CancelTick() { next_tick_.store(TimePoint::max()); }

  // ProcessSet describes these three methods.
  Tuning tuning() const;
  int shut_down_peer() const { return shut_down_peer_.load(); }
  TensorEntry PrepareSymmetricMemory(std::shared_ptr<const SymmetricHeap> heap);

 private:
  void FinishLastCalls() HORA_REQUIRES(mutex_);
  std::optional<ReadyOp> TryFastAgreement(const Waiter* waiter) HORA_REQUIRES(mutex_);
  void CloseFastAgreement() HORA_REQUIRES(mutex_);
  Status Negotiate(TimePoint now, bool is_tick) HORA_REQUIRES(mutex_);
  void ReportProblems() HORA_REQUIRES(mutex_);
  void RunTimers(TimePoint now, bool is_tick) HORA_REQUIRES(mutex_);
  void ScheduleTick() HORA_REQUIRES(mutex_);
  void LogLateError(const TensorEntry& entry, const Status& error) const;
  void RecordArrivals(std::span<const ReadyOp> agreed, const LastArrival& last, TimePoint now)
      HORA_REQUIRES(mutex_);
  std::span<ReadyOp> ConfirmCalls(std::span<ReadyOp> agreed) HORA_REQUIRES(mutex_);
  bool PeerShutDown() const HORA_REQUIRES(mutex_);
  bool AbortArrivesSoon() const;
  Status Execute(TimePoint now) HORA_REQUIRES(mutex_);
  Status ExecuteLanes(std::span<ReadyOp> agreed) HORA_REQUIRES(mutex_);
  void AnnounceSymmetricMemory(std::span<const ReadyOp> agreed) HORA_REQUIRES(mutex_);
  Status FlushResponsesToChildren() HORA_REQUIRES(mutex_);
  void ApplyTuning(const Tuning& tuning) HORA_REQUIRES(mutex_);
  void FeedAutotune(std::uint64_t bytes, TimePoint began, TimePoint ended) HORA_REQUIRES(mutex_);
  std::uint64_t round() const HORA_REQUIRES(mutex_) {
    return negotiator_.agreement_count() + fast_agreements_;
  }
  int rank() const { return options_.rank; }
  int global_rank() const { return options_.global_ranks.Of(options_.rank); }

  const ProcessSetOptions& options_;
  const int size_;
  const int local_;  // this rank's index on the board
  Board* const board_;
  const WaitPolicy wait_policy_;
  const bool has_transport_;
  const Shared shared_;

  Mutex mutex_;
  ControlPlane control_ HORA_GUARDED_BY(mutex_);
  Negotiator negotiator_ HORA_GUARDED_BY(mutex_);
  const std::unique_ptr<Executor> urgent_ HORA_GUARDED_BY(mutex_);
  std::vector<TensorEntry*> fresh_ HORA_GUARDED_BY(mutex_);
  NegotiatorActions actions_ HORA_GUARDED_BY(mutex_);
  const std::unique_ptr<CallPath> call_path_;  // see CallPath for the methods that need no lock

  // Set if all ranks are on one small board.
  std::optional<FastAgreement> fast_agreement_ HORA_GUARDED_BY(mutex_);
  std::uint64_t fast_agreements_ HORA_GUARDED_BY(mutex_) = 0;
  std::uint64_t closed_round_ HORA_GUARDED_BY(mutex_) = 0;

  std::shared_ptr<const SymmetricHeap> symmetric_;  // constant while symmetric_is_new_
  std::atomic<bool> symmetric_is_new_{false};       // the lanes do not have symmetric_ yet

  mutable Mutex tuning_mutex_;
  Tuning tuning_;  // written with both mutex_ and tuning_mutex_; read with either

  std::atomic<int> shut_down_peer_{-1};
  std::atomic<bool> has_peer_left_{false};
  std::atomic<bool> is_deferral_ended_{false};
  std::atomic<bool> backed_up_{false};  // the control plane has unsent data
  std::atomic<TimePoint> next_tick_{TimePoint::max()};
  std::atomic<TimePoint> last_progress_{};  // when Step last negotiated
};

}  // namespace hora
