// Streams, events and graph captures of the simulated device.
#pragma once

#include <condition_variable>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/mutex.h"
#include "hora/base/result.h"

namespace hora {

using SimulatedWork = std::function<void()>;
// Captured work, in dependency order. Can be replayed any number of times.
using SimulatedGraph = std::shared_ptr<const std::vector<SimulatedWork>>;

class SimulatedStream;

// Records the work of the origin stream, and of streams that waited for an event of the capture.
// Thread-safe.
class SimulatedCapture {
 public:
  void Add(const SimulatedStream* stream, SimulatedWork work);
  std::uint64_t CountOf(const SimulatedStream* stream);
  // Notes that another stream waits for the first `count` work items of `stream`.
  void Join(const SimulatedStream* stream, std::uint64_t count);
  void Invalidate(std::string why);  // keeps the first reason
  // Ends the capture that began on `origin`. Returns kInvalidArgument if it was invalidated, or if
  // another stream has work that was never joined.
  Result<SimulatedGraph> End(const SimulatedStream* origin);

 private:
  struct Recorded {
    std::uint64_t works = 0, joined = 0;
  };
  Mutex mutex_;
  std::vector<SimulatedWork> work_ HORA_GUARDED_BY(mutex_);
  std::map<const SimulatedStream*, Recorded> streams_ HORA_GUARDED_BY(mutex_);
  std::string invalid_ HORA_GUARDED_BY(mutex_);
};

using CaptureRef = std::shared_ptr<SimulatedCapture>;

// A thread that runs enqueued work in order. Thread-safe.
class SimulatedStream {
 public:
  explicit SimulatedStream(int device);
  ~SimulatedStream();  // finishes all work, even if the stream is held

  int device() const { return device_; }
  void Enqueue(SimulatedWork work);  // adds to the capture, if there is one
  void SetHeld(bool held);
  void SetCapture(CaptureRef capture);
  CaptureRef capture();  // null: not captured, or its capture has ended

 private:
  void Work();

  const int device_;
  Mutex mutex_;
  std::condition_variable changed_;
  std::deque<SimulatedWork> work_ HORA_GUARDED_BY(mutex_);
  std::weak_ptr<SimulatedCapture> capture_ HORA_GUARDED_BY(mutex_);
  bool held_ HORA_GUARDED_BY(mutex_) = false;
  bool ended_ HORA_GUARDED_BY(mutex_) = false;
  std::thread thread_;  // declared last, because it uses the other members
};

// Counts how often the event was recorded, and how many of those records completed. Thread-safe.
class SimulatedEvent {
 public:
  explicit SimulatedEvent(int device) : device_(device) {}

  int device() const { return device_; }
  void Record(SimulatedStream& stream);
  Status EnqueueWait(SimulatedStream& stream) const;  // waits for the latest record
  Result<bool> IsDone() const;
  Result<bool> AwaitUntil(TimePoint deadline) const;

 private:
  struct State {
    Mutex mutex;
    std::condition_variable changed;
    std::uint64_t recorded = 0;
    std::uint64_t reached = 0;
    // These describe the latest record.
    bool captured = false;
    std::weak_ptr<SimulatedCapture> capture;
    const SimulatedStream* stream = nullptr;
    std::uint64_t works = 0;  // captured work items of `stream`
  };
  Status CheckNotCaptured() const HORA_REQUIRES(state_->mutex);

  const int device_;
  std::shared_ptr<State> state_ = std::make_shared<State>();  // shared with enqueued work
};

}  // namespace hora
