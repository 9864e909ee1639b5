// The bulk lane: the queue of agreed large operations and its executor.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/mutex.h"
#include "hora/base/status.h"
#include "hora/engine/lanes/executor.h"
#include "hora/negotiation/ready_op.h"
#include "hora/wire/request.h"
#include "hora/wire/tunables.h"

namespace hora {

// Returns true if an operation takes the bulk lane: it is large, of unknown size, of negative
// priority, or on a GPU, where all operations must run in one order. The result depends only on
// agreed data, so it is the same on all ranks.
bool IsBulk(const Response& response, int size, const Tuning& tuning);
// Predicts IsBulk from a local submission.
bool WillBeBulk(const OpParams& params, std::uint64_t bytes, const Tuning& tuning);

// Owns the lane's executor and has its own lock, so that negotiation and urgent operations continue
// during a large collective. The thread that calls Run does the work, in agreement order on every
// rank. Between hosts, it starts new work while earlier batches are in flight. Thread-safe.
class BulkLane {
 public:
  // The bulk operations of one agreement that have the same priority.
  struct Work {
    std::vector<ReadyOp> agreed;  // may be empty
    // Applied before the operations run:
    std::optional<Tuning> tuning;
    std::shared_ptr<const SymmetricHeap> symmetric;
  };
  // One item of work, or several whose batches have overlapped.
  struct Timing {
    std::uint64_t bytes = 0;
    TimePoint began, ended;
  };

  // While no thread waits for an operation, the lane asks the GPU for its results this rarely.
  static constexpr Duration kUnawaitedPollInterval = std::chrono::milliseconds(10);

  // `executor` must have a DeviceLane. If `timed`, timings are recorded for TakeTimings.
  BulkLane(std::unique_ptr<Executor> executor, bool timed)
      : executor_(std::move(executor)), timed_(timed) {}

  void Add(Work work);

  // Returns true if there is work and no thread is in Run.
  bool needs_runner() const;
  bool idle() const { return pending_.load() == 0 && !is_transferring() && !awaits_device(); }
  // Returns true if operations complete only once the lane has seen the GPU finish them.
  bool awaits_device() const { return awaits_device_.load(); }
  // Returns true if work that no longer counts as pending has batches in flight.
  bool is_transferring() const { return is_transferring_.load(); }
  std::size_t pending() const { return pending_.load(); }  // includes the running work
  std::atomic<int>& waiters() const { return waiters_; }   // threads that wait for a bulk operation

  // Runs work until `should_stop()` or none is left; returns at once if another thread is in Run.
  // Also returns after a short wait for the GPU, so that the caller can negotiate. Calls `notify`
  // after each item or batch, and before returning with work left. An error means that the data
  // plane has failed; the handles are then still pending.
  Status Run(const std::function<bool()>& should_stop, const std::function<void()>& notify);

  // The thread that runs the lane holds this mutex.
  Mutex& mutex() HORA_RETURNS_MUTEX(running_mutex_) { return running_mutex_; }

  // Discards the queued work and the batches in flight, so that their entries may be destroyed.
  void Drop(const Status& cause) HORA_REQUIRES(running_mutex_);

  std::vector<Timing> TakeTimings();  // since the last call; excludes GPU operations

  DeviceLane& device() const { return *executor_->device(); }
  void CloseDevice() HORA_REQUIRES(running_mutex_) { executor_->CloseDevice(); }

 private:
  std::optional<Work> Next();
  Status Execute(Work& work) HORA_REQUIRES(running_mutex_);
  Status CompleteOldest() HORA_REQUIRES(running_mutex_);
  void EndTiming() HORA_REQUIRES(running_mutex_);
  Status CompleteFinished(Duration wait) HORA_REQUIRES(running_mutex_);

  Mutex running_mutex_;
  const std::unique_ptr<Executor> executor_;
  const bool timed_;
  std::atomic<bool> running_{false};
  mutable std::atomic<int> waiters_{0};
  std::atomic<bool> awaits_device_{false};     // written with running_mutex_
  std::atomic<bool> is_transferring_{false};   // written with running_mutex_
  std::atomic<TimePoint> next_device_poll_{};  // written with running_mutex_
  std::optional<Timing> open_timing_ HORA_GUARDED_BY(running_mutex_);

  Mutex backlog_mutex_;
  std::deque<Work> backlog_ HORA_GUARDED_BY(backlog_mutex_);
  std::vector<Timing> timings_ HORA_GUARDED_BY(backlog_mutex_);
  std::atomic<std::size_t> pending_{0};  // queued or running items
};

}  // namespace hora
