// Submits an optimizer's gradients from autograd hooks without running Python code.
#pragma once

#include <pybind11/pybind11.h>

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "hora/bindings/ops/bound_handle.h"
#include "hora/bindings/ops/options_object.h"
#include "hora/engine/process_set.h"

namespace hora::bindings {

// The reduction to apply, and Python callbacks that each take a parameter index.
struct CollectorOptions {
  Options op;                   // kind, reduce op, scale factors and process set
  int passes = 1;               // backward passes per optimizer step
  pybind11::object on_ready;    // a gradient is ready and Python must submit it
  pybind11::object on_overrun;  // raises: a gradient got more than `passes` backward passes
  pybind11::object on_foreign;  // a gradient cannot be copied into the parameter's view
};

// Counts backward passes, tracks the state of each parameter's gradient, and submits dense
// floating-point gradients on the CPU or a GPU. The caller reduces all other gradients and
// registers them with Expect. Holds references to the parameters, and to each gradient from
// OnGradient or Expect until Forget. All methods require the GIL; Wait releases it while blocking.
//
// With `early`, a gradient is submitted as soon as autograd produces it. Otherwise Submit submits
// all gradients and the next waiting thread does the work, which is faster when no core is idle.
// With `uses_buckets`, GPU gradients start in buckets, in the order in which they became ready.
class GradientCollector {
 public:
  explicit GradientCollector(CollectorOptions options) : options_(std::move(options)) {}
  GradientCollector(const GradientCollector&) = delete;
  GradientCollector& operator=(const GradientCollector&) = delete;

  // Adds a parameter. If `direct`, its gradient is reduced unmodified and ungrouped, so this class
  // may submit the gradient.
  void Add(pybind11::object parameter, bool direct);
  // Replaces the parameter at `index` and resets its state.
  void Exchange(std::size_t index, pybind11::object parameter);
  // Returns true if an optimizer's `param_groups` contain exactly these parameters, in order.
  bool Holds(pybind11::handle groups) const;
  void SetKey(std::size_t index, std::string key) { slot(index).key = std::move(key); }
  void SetDirect(std::size_t index, bool direct) { slot(index).direct = direct; }
  // Stores the parameter's gradient in `view`, a dense tensor of the same shape and dtype.
  // None removes the view.
  void SetView(std::size_t index, pybind11::object view);
  pybind11::object ViewOf(std::size_t index) const;  // None if there is no view
  void SetPasses(int passes);
  int passes() const { return passes_; }

  void OnGradient(std::size_t index);  // called after autograd accumulates the gradient

  // Submits the ready gradients and returns the number in flight, including those registered with
  // Expect. A gradient that cannot be submitted is reset to kNotReady.
  std::size_t Submit();
  // Blocks until all operations submitted by this class are done, and makes the current CUDA stream
  // wait for them. Propagates exceptions from signal handlers.
  void Wait();
  // Runs Submit, Wait and Forget, and sets `reduced`. Returns false if the caller must handle a
  // gradient; the caller then calls the three methods itself. No gradient is submitted twice.
  bool ReduceAll();
  // Returns (index, error) for each failed reduction, and (index, None) for each gradient that was
  // modified or replaced while in flight.
  pybind11::list Failures() const;
  // Returns the indices of the ready or submitted gradients that were modified or replaced. Of the
  // incomplete sums, it checks only the last: gradients may share a version counter, which a later
  // accumulation increments.
  std::vector<std::size_t> Modified() const;
  void MarkReduced() const;  // bumps the version counters of the submitted gradients

  // Records the identity and the version of every gradient, without keeping it alive.
  void Remember();
  // Returns (index, is another tensor) for each gradient that has changed since Remember.
  std::vector<std::pair<std::size_t, bool>> Changes() const;
  std::vector<std::size_t> Frozen() const;  // the parameters that do not require grad

  // Records that the caller is reducing this gradient. Stores `reduction` for Reclaim to return.
  void Expect(std::size_t index, pybind11::object gradient, pybind11::object reduction);
  // Returns (index, gradient is unmodified, reduction) for each Expect on these parameters, or on
  // all if `indices` is None. Each reduction is returned once.
  pybind11::list Reclaim(const std::optional<std::vector<std::size_t>>& indices);
  bool IsInFlight(std::size_t index) const;
  int PassesLeft(std::size_t index) const { return slots_.at(index).passes_left; }
  bool has_pending() const { return pending_ != 0; }
  void Forget();            // resets all gradients for the next step
  void ResetUnsubmitted();  // resets only the gradients that are not in flight

  bool reduced = false;  // set by the caller after a reduction; cleared by the next gradient
  bool early = false;
  bool uses_buckets = false;
  bool accumulates_only = false;  // if true, backward passes are not counted
  // Unless None, called with the index after every backward pass. It may replace the gradient.
  pybind11::object on_gradient = pybind11::none();

 private:
  enum class State : std::uint8_t { kNotReady, kReady, kInFlight, kExternal };
  enum class Change : std::uint8_t { kNone, kModified, kReplaced };

  struct Remembered {
    pybind11::object gradient;  // a weak reference; null if the gradient was None
    long version = 0;
  };

  struct Slot {
    pybind11::object parameter;
    std::string key;
    int passes_left = 1;
    bool direct = true;
    State state = State::kNotReady;
    pybind11::object view;  // null if there is none
    TensorView view_memory;
    pybind11::object gradient;          // set in every state except kNotReady
    long version = 0;                   // the gradient's version counter when it was recorded
    std::optional<BoundHandle> handle;  // set in kInFlight
    pybind11::object reduction;         // set in kExternal until Reclaim
    Remembered remembered;
  };

  Slot& slot(std::size_t index) { return slots_.at(index); }
  bool MarkReady(Slot& slot);
  static void RememberOne(Slot& slot);
  static Change ChangeOf(const Slot& slot);  // since RememberOne
  static void RecordGradient(Slot& slot, pybind11::object gradient);
  void CopyIntoView(std::size_t index);
  bool FindSet();
  bool SubmitOne(Slot& slot, bool will_wait);
  void SetState(Slot& slot, State state);
  void FlushIfLast();
  bool IsUnmodified(const Slot& slot) const;

  const CollectorOptions options_;
  int passes_ = options_.passes;
  std::vector<Slot> slots_;
  std::size_t viewed_bytes_ = 0;           // total size of all views
  std::size_t pending_ = 0;                // slots in a state other than kNotReady
  std::size_t last_pending_ = 0;           // pending_ at the end of the previous step
  std::shared_ptr<ProcessSet> set_;        // cached until Forget
  std::optional<std::size_t> incomplete_;  // the last slot with a pass, unless that made it ready
};

}  // namespace hora::bindings
