// Process-wide MPI state: initialization, the progress thread and finalization.
#pragma once

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <functional>
#include <future>
#include <list>
#include <string>
#include <thread>
#include <vector>

#include "hora/base/mutex.h"

namespace hora::mpi_plugin {

// Makes progress on an operation without blocking. Returns true when done; throws on failure.
using Step = std::function<bool()>;

// Returns a step that is done after one call of `call`.
Step Once(std::function<void()> call);

// A singleton that lives until the process exits. Thread-safe.
//
// Initializes MPI on a dedicated thread. If the program has already initialized MPI, it must have
// requested MPI_THREAD_MULTIPLE, because hora cannot know when the program calls MPI. With
// MPI_THREAD_MULTIPLE, callers poll their own operations. Otherwise the dedicated thread polls all
// operations round-robin, so that groups do not block each other.
//
// MPI may report an operation as complete while outgoing data still waits for the next MPI call.
// The thread therefore calls into MPI periodically while any group exists.
//
// If hora initialized MPI, hora calls MPI_Finalize at exit, with a timeout of ten seconds. The call
// is skipped after a failure, because it would wait for dead peers.
class MpiProcess {
 public:
  // Starts MPI on first use. Throws if MPI cannot be used.
  static MpiProcess& Instance();

  // Returns the first line of the library's version string.
  static std::string Version();
  // Returns the reason why MPI cannot be initialized in this process, or "" if it can.
  static std::string UnavailableReason();

  // Calls `step` until it returns true or throws. Calls `on_wait` regularly if that takes long.
  void Run(
      Step step, void (*on_wait)() = [] {});
  // Adds `change` (1 or -1) to the number of live groups.
  void AdjustGroupCount(int change);
  // Disables MPI_Finalize at exit.
  static void RecordFailure() noexcept;

  // Takes a buffer that an unfinished request may still write to.
  void KeepUntilExit(std::vector<std::byte> buffer);

 private:
  struct Job {
    Step step;
    std::promise<void> done;
  };

  MpiProcess();
  void Initialize();
  std::future<void> Post(Step step);  // to the thread
  void Serve();
  // Waits for a job. If none arrives within `pause`, calls into MPI to let it make progress.
  void AwaitJob(std::chrono::milliseconds pause);
  static void FinalizeAtExit();

  Mutex mutex_;
  std::condition_variable posted_;
  std::list<Job> jobs_ HORA_GUARDED_BY(mutex_);  // not yet taken by the thread
  std::vector<std::vector<std::byte>> kept_buffers_ HORA_GUARDED_BY(mutex_);
  bool thread_multiple_ = false;
  int groups_ HORA_GUARDED_BY(mutex_) = 0;
  std::atomic<std::uint32_t> runs_{0};
};

}  // namespace hora::mpi_plugin
