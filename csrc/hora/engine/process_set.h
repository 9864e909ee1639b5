// One rank's view of a process set: the pipeline stages and the threads that drive them.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <stop_token>
#include <string>
#include <thread>
#include <vector>

#include "hora/base/handoff.h"
#include "hora/base/mutex.h"
#include "hora/base/status.h"
#include "hora/engine/call_sequence.h"
#include "hora/engine/lanes/bulk_lane.h"
#include "hora/engine/lanes/executor.h"
#include "hora/engine/lanes/p2p_lane.h"
#include "hora/engine/progress_loop.h"
#include "hora/engine/resources/process_set_options.h"
#include "hora/engine/stall_log.h"
#include "hora/observe/time_account.h"
#include "hora/queue/tensor_queue.h"
#include "hora/shm/board.h"
#include "hora/shm/symmetric_memory.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Owns the set's queue, progress loop, lanes and background thread, and shares its board. Each set
// has its own locks, so overlapping sets may run their collectives in different orders on different
// ranks. Public methods are thread-safe unless noted. Ranks are group ranks, except in messages.
//
// Waiting threads do the work: Wait takes the progress lock, negotiates, and runs urgent (non-bulk)
// operations. A thread that waits for a bulk operation also runs the bulk lane. The background
// thread only handles asynchronous work that has no waiter, and sleeps while nothing is pending.
// A waiter whose deadline passes in a lane hands its work to a new thread; see HandoffRunner.
class ProcessSet {
 public:
  static constexpr Duration kShutdownTimeout = std::chrono::seconds(2);

  explicit ProcessSet(ProcessSetOptions options);
  // Returns a set whose deleter calls Leave, and leaks the set if Leave keeps failing.
  static std::shared_ptr<ProcessSet> Make(ProcessSetOptions options);
  ~ProcessSet();  // calls Leave, and terminates the process if that fails
  ProcessSet(const ProcessSet&) = delete;
  ProcessSet& operator=(const ProcessSet&) = delete;

  int id() const { return options_.id; }
  int rank() const { return options_.rank; }
  int size() const { return size_; }
  const RankMap& global_ranks() const { return options_.global_ranks; }
  const Config& config() const { return options_.config; }
  ThreadPool* threads() const { return options_.resources.threads.get(); }  // may be null
  const TensorQueue& queue() const { return queue_; }
  ErrorFeedbackStore& error_feedback() const { return *error_feedback_; }
  CallSequence& calls() { return calls_; }
  Status status() const { return board_->abort_status(); }
  // Returns status() if the cause is the death or failure of other ranks, and otherwise OK.
  Status peer_loss() const;
  Tuning tuning() const { return loop_.tuning(); }  // the current tuning
  const GroupAccount& account() const { return account_; }
  const P2pLane& p2p() const { return p2p_; }
  GroupLabels labels() const;
  void SetLabels(GroupLabels labels);

  // Starts the background thread, unless it has started or the set has left. Only a set with
  // options.on_lazy_start needs this call. Its first operation or abort makes the call too.
  void Start() {
    if (!is_started_.load()) StartOnce();
  }

  // Validates and enqueues the entry. The first GPU entry selects the rank's GPU. `will_wait` means
  // that the caller calls Wait next, so no thread is woken. A broadcast's root is a group rank.
  Status Submit(TensorEntry&& entry, bool will_wait);

  // Ends the batching delay, so that submitted operations start at once. On one host, does nothing
  // if no core is idle, because the next waiting thread then does the work more cheaply.
  void Flush();

  // Makes progress until the handle is done (kWoken), the deadline passes (kDeadline), or a signal
  // arrives (kInterrupted). The caller may retry after a signal. The operation continues and uses
  // its memory until the handle is done. A std::shared_ptr must own the handle.
  WakeReason Wait(const Handle& handle, TimePoint deadline, TimePoint now = Now());

  // Send and Receive start a point-to-point transfer of host memory, which is in use until the
  // handle is done. The n-th send with a tag matches the n-th receive. `from` may be
  // Mailbox::kAnyRank. On error, no transfer starts.
  Status Send(int to, std::int32_t tag, std::span<const std::byte> bytes,
              std::shared_ptr<Handle> handle);
  Status Receive(int from, std::int32_t tag, std::span<std::byte> into,
                 std::shared_ptr<Handle> handle, Mailbox::Fit fit = Mailbox::Fit::kExact);
  // See SendReceipts::StartOfTimeout.
  TimePoint StartOfTimeout(TimePoint began) const {
    return options_.resources.StartOfTimeout(began);
  }
  // Both methods fail pending transfers with `cause`, which releases their memory. CancelSend also
  // closes the connection to `to`; see Mailbox for the details.
  Status CancelSend(int to, const Status& cause) {
    return ScheduleP2pProgress(p2p_.CancelSend(to, cause));
  }
  Status CancelReceives(int from, std::int32_t tag, const Status& cause) {
    return ScheduleP2pProgress(p2p_.CancelReceives(from, tag, cause));
  }

  // Fails one receive with `cause`, unless a message has matched it. Returns whether it has.
  bool CancelReceive(const Handle& handle, const Status& cause) {
    return p2p_.CancelReceive(handle, cause);
  }

  // Both methods let a pending operation continue on a private copy, so that the caller may free
  // its memory. They may throw std::bad_alloc. DetachCollective does nothing and returns false if
  // the ranks have agreed on the operation, which then needs no further call of any rank.
  void DetachSend(int to, const Handle& handle) { p2p_.DetachSend(to, handle); }
  bool DetachCollective(const Handle& handle);

  // Returns a barrier that the caller must submit. It enables the in-place allreduce of tensors in
  // `heap`, starting at the same operation on every rank. Must be called only once.
  TensorEntry PrepareSymmetricMemory(std::shared_ptr<const SymmetricHeap> heap) {
    return loop_.PrepareSymmetricMemory(std::move(heap));
  }

  // Aborts the set on all of its ranks because of the global rank `origin`. Point-to-point
  // transfers may outlive the abort; see P2pLane::Fail.
  void Abort(int origin, const Status& cause);
  // Both methods fail pending and future point-to-point transfers of this rank: those with a peer
  // that has ended, or all of them.
  void FailTransfersWith(int peer, const Status& cause);
  void FailTransfers(const Status& cause);
  // Returns the global rank that shut down while this rank waited for it, or -1.
  int shut_down_peer() const { return loop_.shut_down_peer(); }

  // Waits until this rank's operations have finished, also on the GPU. Returns kTimeout at the
  // deadline, and the cause if the set fails meanwhile. A set that has already failed returns OK.
  Status WaitUntilIdle(TimePoint deadline);

  // Waits until the GPU has finished the operations whose handles are done, or the set has failed.
  // Returns false at the deadline. An operation that exceeds the stall timeout fails the set. The
  // DeviceContext::LostResultsHandler has then been told if one of the operations has failed.
  bool WaitForDevice(TimePoint deadline);
  std::string gpu_backend() const { return bulk_.device().description(); }
  std::optional<DeviceLane::Stall> device_stall() const { return bulk_.device().stall(); }

  // Waits until all ranks have made the calls that have returned on this rank, so that they still
  // get the data. Also returns if the set fails, and at the deadline.
  void WaitForReturnedCalls(TimePoint deadline);

  // Leaves the set. Running operations finish first, also on the GPU; those not agreed within
  // `timeout` fail with kShutDown on all ranks. Afterwards the set uses neither the board nor the
  // GPU. Idempotent, but must not be called concurrently. A CancellationScope ends the waits of
  // Leave, WaitUntilIdle and WaitForReturnedCalls, and Leave then aborts the unfinished operations.
  //
  // Fails with kStalled if a thread is still in a lane a few seconds after the abort. The set then
  // rejects submissions, pending handles stay pending, and neither the set nor anything it uses may
  // be destroyed until a later Leave succeeds.
  Status Leave(Duration timeout = kShutdownTimeout);

 private:
  using Waiter = ProgressLoop::Waiter;

  static constexpr Duration kDevicePollInterval = std::chrono::milliseconds(100);

  // Transitions go only to a later state in this list.
  enum class State {
    kRunning,
    kFailing,  // aborted, and the other ranks are notified
    kFailed,   // aborted, and the handles of all collectives are completed
    kLeaving,  // all handles are completed, and the GPU resources are being freed
    kLeft
  };

  bool is_running() const { return state_.load() == State::kRunning; }
  bool has_open_handles() const { return state_.load() < State::kFailed; }

  void StartOnce();
  void AddLaunchNeeds(TensorEntry& entry);
  bool WillSeeSubmissions() const;
  bool HasWork() const;  // true if TryProgress has work to do
  bool NeedsBulkRunner() const;
  bool IsBusy() const;
  bool NeedsNcclFinalization() const;
  bool HasDeviceWork() const;
  bool NeedsDeviceWatch() const;
  WakeReason WorkUntilDone(const Handle& handle, TimePoint deadline);
  void Work(const Waiter& waiter);
  // Returns false if another thread holds the progress lock. `waiter` describes the calling thread.
  bool TryProgress(const Waiter* waiter = nullptr);
  void RunBulk(const std::function<bool()>& should_stop);
  Status YieldToUrgent();  // called between the chunks of a bulk collective
  bool ReceiveAfterFailure(const TensorEntry& entry) HORA_EXCLUDES(loop_.mutex());
  Status ScheduleP2pProgress(Status submitted);
  bool PollNetwork() const { return transport_ != nullptr && transport_->Progress(); }
  void WatchDevice();              // background thread only
  void Fail(const Status& cause);  // thread-safe
  void CloseIfFailed() HORA_EXCLUDES(loop_.mutex(), bulk_.mutex());
  void FailCollectives(const Status& cause) HORA_REQUIRES(loop_.mutex(), bulk_.mutex());
  void WakeWaiters() const;
  void WakeBackgroundThread();
  void RunInBackground(std::stop_token stop);
  void CollectSubmissions(const std::stop_token& stop);
  Status LeaveGroup(Duration timeout);
  bool LockBefore(Mutex& mutex, TimePoint deadline) HORA_TRY_ACQUIRE(true, mutex);
  bool HasWorkToFinish() const { return has_open_handles() ? IsBusy() : p2p_.is_sending(); }
  void FinishWork(TimePoint deadline);
  WakeReason WorkUntilIdle(TimePoint deadline);
  Status ReportStuckThread(const Status& cause);
  int global_rank() const { return options_.global_ranks.Of(options_.rank); }

  Doorbell& bell() const { return board_->flags(local_).doorbell; }

  const ProcessSetOptions options_;
  const int size_;
  const int local_;  // this rank's index on the board
  const std::shared_ptr<Board> board_;
  const bool has_spare_cores_;  // this rank has more than one core for itself
  const WaitPolicy wait_policy_;
  Transport* const transport_;  // null if the set sends no message over the network
  GroupAccount account_;
  TensorQueue queue_;
  CallSequence calls_{queue_.last_named_call()};
  const std::shared_ptr<ErrorFeedbackStore> error_feedback_ =
      std::make_shared<ErrorFeedbackStore>();

  ProgressLoop loop_;
  BulkLane bulk_;
  P2pLane p2p_;

  mutable Mutex labels_mutex_;
  GroupLabels labels_ HORA_GUARDED_BY(labels_mutex_);

  std::atomic<bool> progressing_{false};  // a thread is in TryProgress
  std::atomic<State> state_{State::kRunning};
  std::atomic<int> urgent_waiters_{0};            // threads that wait for an urgent operation
  std::atomic<bool> collecting_{false};           // the background thread is in the batching delay
  std::atomic<bool> flushed_{false};              // Flush has ended the batching delay
  std::atomic<bool> watching_{false};             // the background thread polls the device
  std::atomic<TimePoint> background_wakes_at_{};  // the tick that its sleep lasts until
  TimePoint next_device_poll_{};                  // background thread only
  HandoffRunner handoffs_;  // the key is the awaited handle, or this set for FinishWork
  Mutex start_mutex_;
  std::atomic<bool> is_started_{false};
  std::jthread background_ HORA_GUARDED_BY(start_mutex_);  // declared last: uses all fields above
};

}  // namespace hora
