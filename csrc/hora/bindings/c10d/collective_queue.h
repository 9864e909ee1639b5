// The collectives of one torch.distributed group, from submission to completion.
#pragma once

#include <pybind11/pybind11.h>

#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <optional>

#include "hora/bindings/c10d/call_plan.h"
#include "hora/bindings/ops/bound_handle.h"
#include "hora/queue/footprint.h"

namespace hora::bindings::c10d {

// Identifies a collective by its sequence number, and owns its tensors until it completes.
// Collectives complete in call order, as on an NCCL stream: programs such as DeepSpeed wait only
// for the last one. Every method requires the GIL, and releases it while blocking.
class CollectiveQueue {
 public:
  // `runs_inline` returns whether the calling thread should run an asynchronous allreduce.
  CollectiveQueue(int group, pybind11::object runs_inline)
      : group_(group), runs_inline_(std::move(runs_inline)) {}

  // Starts a collective and returns its number. A synchronous call waits and returns 0.
  //
  // `finish`, if not null, writes the outputs after a successful operation. It takes the engine's
  // output or None, and returns whether the GPU has finished too. It may be called repeatedly, by
  // several threads.
  std::uint64_t Start(std::shared_ptr<ProcessSet> set, const Method& method, CallPlan& plan,
                      const pybind11::object& finish);

  // Blocks until the collectives up to `number` have written their outputs or, on a GPU, until the
  // current stream waits for them. Raises the error of collective `number`, or WaitTimeoutError.
  // If that collective has succeeded, raises a mismatch of an earlier one that had already
  // returned.
  void Wait(std::uint64_t number, std::optional<double> timeout_s);
  // Like Wait, but returns false at the deadline, and does not raise the collective's error.
  bool Advance(std::uint64_t number, TimePoint deadline);
  // Returns whether the collectives up to `number` have completed, also on the GPU. Never blocks.
  bool Poll(std::uint64_t number);
  // Raises the oldest mismatch of a returned collective that no later Wait has raised, if any.
  void RaiseLateFailure();

  // The engine's queue orders the calls on the caller's own tensors. It does not see the copies of
  // a staged call, so call_order.py orders those with the next four methods.
  //
  // Records that the callbacks of the collectives up to `number` write `outputs`.
  void AddStagedOutputs(std::uint64_t number, const Footprint& outputs);
  // Like Advance, for the collectives that conflict with `footprint`.
  bool AdvanceConflicting(const Footprint& footprint, TimePoint deadline);
  void set_has_deferred_calls(bool value) { has_deferred_calls_ = value; }
  // Returns whether a new call may have to wait for a copy, or for a call that Python has deferred.
  bool NeedsOrderingInPython() const {
    return has_deferred_calls_ || (!pending_.empty() && pending_.front()->number <= last_staged_);
  }

  std::uint64_t last_number() const { return last_number_; }
  int cuda_device() const { return cuda_device_; }  // -1 until a call uses a GPU

 private:
  struct Pending {
    std::uint64_t number;
    const char* call;
    std::shared_ptr<ProcessSet> set;
    BoundHandle bound;
    pybind11::object finish;  // null once the outputs are complete
    std::uint64_t record;
    Duration timeout;  // zero: the group's
    bool is_cuda;
    bool is_barrier;
    Footprint footprint;
  };
  // A collective that has completed before all ranks had agreed on it.
  struct Unconfirmed {
    std::uint64_t number;
    std::shared_ptr<Handle> confirmation;
  };
  using PendingPtr = std::shared_ptr<Pending>;

  std::uint64_t Submit(std::shared_ptr<ProcessSet> set, const Method& method, CallPlan& plan,
                       const pybind11::object& finish, bool will_wait);
  bool Settle(Pending& pending, bool joins_stream);
  static Status FailureOf(const Pending& pending);
  void DropCompleted();
  void DropConfirmed();
  PendingPtr After(std::uint64_t number) const;  // null if there is no later collective

  const int group_;
  const pybind11::object runs_inline_;
  std::deque<PendingPtr> pending_;               // in ascending order
  std::deque<Unconfirmed> unconfirmed_;          // in ascending order
  std::shared_ptr<ProcessSet> unconfirmed_set_;  // null while unconfirmed_ is empty
  std::map<std::uint64_t, Status> failures_;
  std::map<std::uint64_t, Status> late_failures_;  // from confirmations; not raised yet
  std::uint64_t released_ = 0;                     // the last collective that has been dropped
  std::uint64_t last_number_ = 0;
  std::uint64_t last_staged_ = 0;
  bool has_deferred_calls_ = false;
  int cuda_device_ = -1;
};

}  // namespace hora::bindings::c10d
