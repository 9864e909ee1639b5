// A Handle together with the Python tensors that must outlive its operation.
#pragma once

#include <pybind11/pybind11.h>

#include <atomic>
#include <memory>
#include <optional>

#include "hora/bindings/tensor/stream_sync.h"
#include "hora/engine/process_set.h"
#include "hora/queue/handle.h"

namespace hora::bindings {

TimePoint DeadlineAfter(std::optional<double> seconds);  // nullopt: no deadline

// For its scope, the rank's report shows that the main thread waits for the operation. Does nothing
// on other threads. Scopes may nest.
class MainThreadWait {
 public:
  explicit MainThreadWait(const Handle& handle);
  ~MainThreadWait();
  MainThreadWait(const MainThreadWait&) = delete;
  MainThreadWait& operator=(const MainThreadWait&) = delete;

 private:
  std::atomic<bool>* flag_ = nullptr;  // null unless this scope has set it
};

// Blocks until the handle is done, and returns false if the deadline passes first. Requires the GIL
// and releases it while blocking. Propagates exceptions from signal handlers.
bool WaitUntilDone(ProcessSet& set, const Handle& handle, TimePoint deadline = TimePoint::max());

// `input` and `output` are each None, a tensor, or a tuple of tensors. `device` is null for CPU
// tensors. Copies refer to the same operation. All methods require the GIL; Wait releases it while
// blocking.
class BoundHandle {
 public:
  BoundHandle(std::shared_ptr<ProcessSet> set, std::shared_ptr<Handle> handle,
              pybind11::object input, pybind11::object output,
              std::shared_ptr<StreamSync> device = nullptr);
  ~BoundHandle();  // keeps the tensors alive while the engine or the GPU still uses them
  BoundHandle(const BoundHandle&) = default;
  BoundHandle(BoundHandle&&) = default;
  BoundHandle& operator=(const BoundHandle&) = delete;

  const Handle& handle() const { return *handle_; }
  std::optional<int> gpu() const;  // the index; nullopt for CPU tensors
  // Returns true if Wait would not block and the GPU has finished the operation too.
  bool IsDone() const;

  // Blocks until the handle is done, makes the current CUDA stream wait for the operation, and
  // releases the tensors. Raises the operation's error, WaitTimeoutError, or an exception from a
  // signal handler. The memory of `result` is not reused before that stream has finished with it.
  void Wait(std::optional<double> timeout_seconds, pybind11::handle result = {});

  // Makes the current stream wait for the operation, whose handle must be done. Returns the
  // operation's event, or null on the CPU. `known` is an event that the stream already waits for.
  EventPool::Lease FollowOnStream(const EventPool::Lease& known = nullptr);

 private:
  std::shared_ptr<ProcessSet> set_;
  std::shared_ptr<Handle> handle_;  // null after a move
  pybind11::object input_;
  pybind11::object output_;
  std::shared_ptr<StreamSync> device_;
};

// The functions below require the GIL. `device` is null for CPU tensors.

// Returns true if the engine or the GPU may still access the operation's tensors.
bool UsesOperands(const Handle& handle, const StreamSync* device);
// Keeps `operands` alive for as long as UsesOperands is true.
void KeepOperands(std::shared_ptr<Handle> handle, std::shared_ptr<StreamSync> device,
                  pybind11::object operands);
// Releases the tensors of finished operations whose handles Python has dropped.
void ReleaseFinishedOrphans();

}  // namespace hora::bindings
