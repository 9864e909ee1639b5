// One process set as one of its ranks sees it: the stages of the dataflow, and what drives them.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <span>
#include <stop_token>
#include <thread>
#include <vector>

#include "hora/base/status.h"
#include "hora/engine/control_plane.h"
#include "hora/engine/lanes/bulk_lane.h"
#include "hora/engine/lanes/executor.h"
#include "hora/engine/lanes/p2p_lane.h"
#include "hora/engine/process_set_options.h"
#include "hora/negotiation/negotiator.h"
#include "hora/queue/tensor_queue.h"
#include "hora/shm/board.h"
#include "hora/shm/symmetric_memory.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Owns the queue, negotiator, lanes and one background thread of the set; shares its board. A set
// has locks of its own, so a collective of one set never waits for another set's: two overlapping
// sets may run their collectives in different orders on different ranks. Public members: any
// thread, unless said otherwise. Ranks are places in the set, except in texts.
//
// The thread that waits does the work: Wait takes the progress lock, negotiates, and runs urgent
// operations. A thread that waits for a bulk operation also runs the bulk lane. The background
// thread only handles asynchronous work that has no waiter, and sleeps while nothing is pending.
class ProcessSet {
 public:
  static constexpr Duration kShutdownTimeout = std::chrono::seconds(2);

  explicit ProcessSet(ProcessSetOptions options);
  // One that its last owner leaves, or, where it cannot be left, lets stay until the process ends.
  static std::shared_ptr<ProcessSet> Make(ProcessSetOptions options);
  ~ProcessSet();  // after a Leave that was OK: otherwise it ends the process
  ProcessSet(const ProcessSet&) = delete;
  ProcessSet& operator=(const ProcessSet&) = delete;

  int id() const { return options_.id; }
  int rank() const { return options_.rank; }
  int size() const { return size_; }
  const RankMap& names() const { return options_.names; }
  const TensorQueue& queue() const { return queue_; }
  ErrorFeedbackStore& compression_errors() const { return *errors_; }
  Tuning tuning() const;  // in force

  // Checks the entry and enqueues it. The first one on a GPU chooses it for the rank. `will_wait`:
  // the caller calls Wait next, so nobody need be woken. A broadcast's root_rank is a place in the
  // set.
  Status Submit(TensorEntry&& entry, bool will_wait);

  // Nothing more will be submitted for now: what has been need not wait for company. Does nothing
  // where all cores are busy: who waits next does the work best.
  void Flush();

  // Works until the handle is done (kWoken), the deadline, or a signal (kInterrupted: call again).
  WakeReason Wait(const Handle& handle, TimePoint deadline);

  // A message to one other rank, and from one or any (Mailbox::kAnyRank): the n-th of a tag meets
  // the n-th. Neither waits for it, and memory of the host is used until the handle is done. Not
  // OK: nothing was done.
  Status Send(int to, std::int32_t tag, std::span<const std::byte> bytes,
              std::shared_ptr<Handle> handle);
  Status Receive(int from, std::int32_t tag, std::span<std::byte> into,
                 std::shared_ptr<Handle> handle);

  // From one operation on, the same on every rank, allreduces reduce memory of `heap` in place.
  // Collective, once; blocks and fails as SubmitAndWait does (agreement.h).
  Status EnableSymmetricMemory(std::shared_ptr<const SymmetricHeap> heap, Duration timeout);

  // Ends the set for all of its ranks.
  void Abort(const Status& cause);
  // The rank of the job that shut down while this one waited for it; -1: none.
  int shut_down_peer() const { return shut_down_peer_.load(); }

  // Leaves the set. What is running everywhere is finished first; what is not agreed within
  // `timeout` fails with kShutDown, on all ranks of the set. Afterwards nothing touches the board,
  // and nothing of the set's is left on the GPU. Idempotent; not concurrent with itself. kStalled:
  // a thread has not come back from a lane for some seconds after an abort. Nothing is submitted
  // any more then, but what is open stays so, and neither the set nor what it uses may be
  // destroyed; Leave may be called again.
  Status Leave(Duration timeout = kShutdownTimeout);

 private:
  static constexpr Duration kDevicePollInterval = std::chrono::milliseconds(100);

  // The set goes from one to a later one only.
  enum class State {
    kRunning,
    kFailing,  // it is lost, and its ranks have been told
    kFailed,   // it is lost, and no handle is open
    kLeaving,  // no handle is open, and what the lanes have on the GPU comes to its end
    kLeft
  };
  bool is_running() const { return state_.load() == State::kRunning; }
  bool has_open_handles() const { return state_.load() < State::kFailed; }

  bool HasWork() const;  // for the progress context
  bool NeedsBulkRunner() const;
  bool IsBusy() const;
  bool NeedsDeviceWatch() const;
  void Work(const Handle& awaited);
  bool TryProgress();  // false when another thread has the progress lock
  void RunBulk(const std::function<bool()>& enough);
  Status YieldToUrgent();  // between the steps of a bulk collective
  Status ScheduleP2pProgress(Status submitted);
  void Arm();
  void Progress();  // progress lock held, as for those below
  bool PeerShutDown() const;
  bool AbortArrivesSoon() const;
  Status SendAndExecute();
  Status ExecuteLanes(std::span<Agreed> agreed);
  void AnnounceSymmetricMemory(std::span<const Agreed> agreed);
  Status FlushResponsesToChildren();
  void Adopt(const Tuning& tuning);
  void WatchDevice();  // background thread
  void FeedAutotune(std::uint64_t bytes, TimePoint began, TimePoint ended);
  void Fail(const Status& cause);            // any thread
  void CloseIfFailed();                      // no lock held
  void FailAllHandles(const Status& cause);  // all handles; progress and bulk lock held
  void WakeWaiters() const;
  void WakeBackgroundThread();
  void RunInBackground(std::stop_token stop);
  void CollectSubmissions(const std::stop_token& stop);
  Status LeaveGroup(Duration timeout);
  void FinishWork(TimePoint deadline);
  Status ReportStuckThread(const Status& gone);
  void SendShutdown();
  int global_rank() const { return options_.names.Of(options_.rank); }

  Doorbell& bell() const { return board_->flags(local_).doorbell; }

  const ProcessSetOptions options_;
  const int size_;
  const int local_;  // this rank's place on the board
  const std::shared_ptr<Board> board_;
  const bool has_spare_cores_;  // that no rank computes on
  const WaitPolicy wait_policy_;
  TensorQueue queue_;
  const std::shared_ptr<ErrorFeedbackStore> errors_ =
      std::make_shared<ErrorFeedbackStore>();  // of compression

  std::mutex progress_mutex_;  // guards the stages below
  ControlPlane control_;       // NeedsAttention: any thread
  Negotiator negotiator_;
  Executor urgent_;
  std::vector<TensorEntry*> fresh_;
  NegotiatorActions actions_;

  BulkLane bulk_;

  P2pLane p2p_;

  std::shared_ptr<const SymmetricHeap> symmetric_;  // not touched while the next is true
  std::atomic<bool> symmetric_is_new_{false};       // the lanes have yet to hear of it

  mutable std::mutex tuning_mutex_;
  Tuning tuning_;  // tuning_mutex_

  std::atomic<bool> progressing_{false};  // somebody holds progress_mutex_
  std::atomic<State> state_{State::kRunning};
  std::atomic<int> urgent_waiters_{0};  // threads in Wait, by what they wait for
  std::atomic<int> bulk_waiters_{0};
  std::atomic<bool> collecting_{false};  // the background thread lets small submissions gather
  std::atomic<bool> flushed_{false};     // … which it need not any longer
  std::atomic<bool> unarmed_{false};     // the background thread sleeps, and no message wakes it
  std::atomic<bool> watching_{false};    // the background thread looks after the device
  std::atomic<int> shut_down_peer_{-1};
  std::atomic<bool> backed_up_{false};    // the control plane has something that it could not send
  std::atomic<Duration::rep> next_tick_;  // since the clock's epoch
  TimePoint next_device_poll_{};          // at the device; of the background thread
  std::jthread background_;               // last: uses all of the above
};

}  // namespace hora
