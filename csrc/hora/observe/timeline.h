// Records this rank's operations as a Chrome trace, which Perfetto can open.
#pragma once

#include <atomic>
#include <memory>
#include <string>
#include <string_view>
#include <thread>

#include "hora/base/clock.h"
#include "hora/base/mutex.h"
#include "hora/base/status.h"
#include "hora/observe/observer.h"
#include "hora/observe/timeline_queue.h"

namespace hora {

// The timeline is off until Start. While it is off, an event costs one relaxed load. While it is
// on, events pass through a bounded queue to a writer thread, so the engine never waits for the
// disk. Events that do not fit are dropped and counted in the file. The writer flushes every 20 ms,
// so the trace of a killed process is readable. Thread-safe.
class Timeline final : public Observer {
 public:
  // `clock` must outlive the timeline.
  explicit Timeline(int rank, const Clock& clock = SteadyClock::Instance());
  ~Timeline() override;  // calls Stop
  Timeline(const Timeline&) = delete;
  Timeline& operator=(const Timeline&) = delete;

  // Finishes any current trace and starts a new one, overwriting `path`. Returns kResource if a
  // file cannot be written or the writer thread cannot be started. Timestamps are microseconds
  // since the Unix epoch, so the files of several ranks can be merged. `mark_cycles` adds an
  // instant event for every agreement.
  Status Start(const std::string& path, bool mark_cycles);
  // Blocks until the file is complete. Returns kInvalidArgument if the timeline is off, and
  // kResource if a write failed.
  Status Stop();
  bool on() const { return on_.load(std::memory_order_relaxed); }

  void OnSubmit(const OpLabel& label, std::uint64_t bytes) override;
  void OnAgreed(const OpLabel& label) override;
  void OnBatchBegin(const OpLabel& label, std::size_t members, std::uint64_t bytes) override;
  void OnBatchEnd(const OpLabel& label, const Status& status) override;
  void OnComplete(const OpLabel& label, const Status& status) override;

 private:
  struct File;

  void Record(TraceEvent event, const OpLabel& label, std::string_view error = "");
  void Write(File& file);                             // body of the writer thread
  Status FinishFile() HORA_REQUIRES(control_mutex_);  // finishes the current file, if any

  const int rank_;
  const Clock& clock_;
  std::atomic<bool> on_{false};
  TraceQueue queue_;

  Mutex control_mutex_;  // held for the duration of Start and Stop
  std::unique_ptr<File> file_ HORA_GUARDED_BY(control_mutex_);
  std::jthread writer_ HORA_GUARDED_BY(control_mutex_);  // uses *file_ until it is joined
};

}  // namespace hora
