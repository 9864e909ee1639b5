// The simulated GPUs of one process: contexts, streams, events and stream capture.
//
// A task runs as soon as its stream reaches it, so results do not depend on timing. Races are found
// with vector clocks instead, which follow only the order that CUDA guarantees. To keep that order
// weak, the host learns of completed work as late as possible: see Simulator::Query.
#pragma once

#include <cuda_runtime_api.h>

#include <chrono>
#include <condition_variable>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <thread>
#include <vector>

#include "cuda_simulator/memory.h"
#include "cuda_simulator/vector_clock.h"

namespace cuda_simulator {

using TimePoint = std::chrono::steady_clock::time_point;
// Returns true if the task is complete. Otherwise it is called again when the doorbell rings.
using Task = std::function<bool()>;

// Thrown inside a simulated call, which then returns the code.
struct CudaError {
  cudaError_t code;
};

struct Stream;

struct Capture {
  unsigned long long id;
  cudaStreamCaptureMode mode;
  std::thread::id thread;
  Stream* origin;
  bool is_invalidated = false;
};

// The work that a stream had received at some time. A recorded event holds one.
struct Marker {
  Stream* stream = nullptr;  // null: no work
  Position position;
  VectorClock clock;
  std::shared_ptr<Capture> capture;
  TimePoint time;
  int queries = 0;
};

struct Stream {
  int device;
  int priority;
  Position end;  // after the last submitted task
  std::uint64_t completed = 0;
  std::deque<Task> tasks;
  VectorClock clock;
  std::shared_ptr<Capture> capture;
  Position captured_end;  // after the last captured operation
  Marker queried;         // by cudaStreamQuery
};

struct Event {
  int device;
  Marker marker;
};

struct ThreadState {
  int device = 0;
  bool has_context = false;
  cudaStreamCaptureMode capture_mode = cudaStreamCaptureModeGlobal;
  cudaError_t last_error = cudaSuccess;
  const char* call = "";  // the name of the running call, for reports
};

ThreadState& CurrentThread();

// Owns the streams and the memory, and a thread that resumes tasks. It is never destroyed. All
// methods except Call require the lock, and those that block release it while they wait. Like
// CUDA's, these waits have no deadline. Methods fail by throwing CudaError.
class Simulator {
 public:
  static Simulator& Instance();

  // Runs `body` with the lock, as the API function `name`, and returns its error.
  static cudaError_t Call(const char* name, const std::function<void(Simulator&)>& body);

  Memory& memory() { return memory_; }

  int device_count() const { return static_cast<int>(devices_.size()); }
  // Returns a number that identifies the GPU among those of all hosts.
  std::uint64_t GpuId(int device) const;
  static std::uint64_t HostOf(std::uint64_t gpu_id) { return gpu_id >> 8; }
  bool HasContext(int device) const { return contexts_.contains(device); }
  // Makes the context of `device` current on this thread, and creates it if necessary.
  void SetDevice(int device);
  // Like SetDevice, for the thread's current device, which it returns.
  int UseCurrentDevice();

  Stream& CreateStream(int device, int priority);
  Stream& DefaultStream(int device) { return streams_[device]; }
  Stream& StreamOf(cudaStream_t handle);

  // Checks the accesses of an operation and enqueues its task. A capturing stream drops the task.
  void Submit(Stream& stream, const std::string& name, const std::vector<Access>& accesses,
              Task task);
  Marker Mark(Stream& stream);
  void Wait(Stream& stream, const Marker& marker);
  // Returns whether the next task of the stream will be ordered after the marker.
  bool IsOrderedAfter(const Stream& stream, const Marker& marker) const {
    return stream.clock.Includes(marker.position) || host_clock_.Includes(marker.position);
  }
  bool Query(Marker& marker);
  void Synchronize(Marker marker);
  void SynchronizeDevice(int device);
  // Blocks until the tasks of the stream have run, without ordering the host after them.
  void Drain(Stream& stream);
  void BlockUntil(const std::function<bool()>& condition);
  // Runs the tasks that can run, and wakes the blocked threads.
  void RunTasks();
  // Makes queries report completion later, as a kernel of this duration would.
  void Delay(std::chrono::nanoseconds duration);

  void BeginCapture(Stream& stream, cudaStreamCaptureMode mode);
  void EndCapture(Stream& stream);
  // Fails if a capture forbids "potentially unsafe" calls on this thread.
  void CheckUnsafeCall();
  // Fails during any capture, whatever its mode.
  void CheckNoCapture();

  [[noreturn]] void FailUnimplemented(const std::string& feature);

  cudaError_t sticky_error = cudaSuccess;       // returned by every call
  std::size_t max_allocation_bytes = SIZE_MAX;  // of device memory
  bool blocks_queries = false;                  // a query waits for unfinished work
  std::uint64_t queries = 0;                    // of events and streams
  std::uint64_t host_waits = 0;                 // synchronizing calls
  std::uint64_t bytes_to_host = 0;              // copied from device memory

 private:
  Simulator();
  void Enqueue(Stream& stream, Task task);
  void OrderHostAfter(const Marker& marker);
  [[noreturn]] void FailCapture(Capture& capture, cudaError_t code, const char* reason);
  void InstallFaultHandler();

  std::mutex mutex_;
  std::condition_variable_any changed_;
  Memory memory_;
  std::vector<int> devices_;  // the physical index of each visible device
  std::size_t host_id_;
  std::set<int> contexts_;
  std::deque<Stream> streams_;  // starts with the default stream of each device
  std::set<Stream*> busy_streams_;
  // The work that some thread has seen complete. The simulator cannot see how threads synchronize
  // with each other, so they share one clock.
  VectorClock host_clock_;
  TimePoint delayed_until_;
  std::vector<std::shared_ptr<Capture>> captures_;
  unsigned long long capture_count_ = 0;
};

}  // namespace cuda_simulator
