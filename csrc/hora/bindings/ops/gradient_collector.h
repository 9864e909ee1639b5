// The gradients of one optimizer on their way to the engine, with no Python in between.
#pragma once

#include <pybind11/pybind11.h>

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "hora/bindings/ops/bound_handle.h"
#include "hora/engine/process_set.h"

namespace hora::bindings {

// What the collector is to do with gradients, and whom it asks.
struct CollectorOptions {
  OpParams params;  // kind, operator and scales
  int process_set = 0;
  int passes = 1;               // backward passes that make a gradient
  pybind11::object on_ready;    // (index): autograd has made a gradient that Python must submit
  pybind11::object on_overrun;  // (index): … one more than `passes`; raises
  pybind11::object on_foreign;  // (index): … that does not fit into the parameter's view
};

// Counts backward passes, knows for every parameter whether its gradient waits to be reduced or is
// being so, and submits those that are dense and floating, on the CPU or a GPU: the others are the
// caller's, who leaves here by Expect what it will have to wait for. All members are called with
// the GIL held; Wait releases it while it blocks. Keeps the parameters, and the gradients between
// OnGradient or Expect and Forget.
//
// `early`: a gradient is submitted as soon as autograd has made it. Otherwise all wait for Submit,
// and the thread that waits next does everything: best when no core is to spare.
class GradientCollector {
 public:
  explicit GradientCollector(CollectorOptions options) : options_(std::move(options)) {}
  GradientCollector(const GradientCollector&) = delete;
  GradientCollector& operator=(const GradientCollector&) = delete;

  // `direct`: the gradient is reduced by itself and as it is, so the collector may submit it.
  void Add(pybind11::object parameter, bool direct);
  // Another parameter takes this one's place; its gradient has not come yet.
  void Exchange(std::size_t index, pybind11::object parameter);
  // Whether these are the parameters in an optimizer's `param_groups`, in their order.
  bool Holds(pybind11::handle groups) const;
  void SetKey(std::size_t index, std::string key) { slot(index).key = std::move(key); }
  void SetDirect(std::size_t index, bool direct) { slot(index).direct = direct; }
  // The parameter's gradient is to lie in this tensor, dense and of its shape and dtype.
  void SetView(std::size_t index, pybind11::object view);
  pybind11::object ViewOf(std::size_t index) const;  // None: it may lie anywhere
  void SetPasses(int passes);
  int passes() const { return passes_; }

  void OnGradient(std::size_t index);  // autograd has accumulated it

  // Submits what waits for it; the number of gradients under way then, the caller's included. What
  // cannot be submitted is left as though it had not come.
  std::size_t Submit();
  // Blocks until the host is done with all that was submitted here; the current stream of a GPU
  // goes on after it. Raises what a signal handler raised.
  void Wait();
  // Submit, Wait and Forget in one, and then `reduced`. False where the caller has to see to some
  // gradient: it goes on with those three itself, which submit no gradient a second time.
  bool ReduceAll();
  // Of those, where something is amiss: (index, the operation's error), or (index, None) where the
  // gradient has been changed or replaced meanwhile.
  pybind11::list Troubles() const;
  void MarkReduced() const;  // lets autograd refuse what it has saved of those

  // The caller has started the reduction of this gradient, and will need `reduction` to end it.
  void Expect(std::size_t index, pybind11::object gradient, pybind11::object reduction);
  // Hands back the reductions of these parameters, or (None) of all, each once: (index, still the
  // parameter's gradient and unchanged, reduction).
  pybind11::list Reclaim(const std::optional<std::vector<std::size_t>>& indices);
  bool IsUnderWay(std::size_t index) const;
  int PassesLeft(std::size_t index) const { return slots_.at(index).passes_left; }
  bool has_pending() const { return pending_ != 0; }
  void Forget();     // all may be computed anew
  void StartOver();  // those may that are not under way

  bool reduced = false;  // nothing came since the caller last said that all is done
  bool early = false;
  bool accumulates_only = false;  // count no passes

 private:
  enum class State : std::uint8_t { kAwaited, kNoted, kUnderWay, kExpected };

  struct Slot {
    pybind11::object parameter;
    std::string key;
    int passes_left = 1;
    bool direct = true;
    State state = State::kAwaited;
    pybind11::object view;  // null: none
    TensorView view_memory;
    pybind11::object gradient;          // from kNoted on
    long version = 0;                   // of the gradient, when it was noted or expected
    std::optional<BoundHandle> handle;  // when kUnderWay
    pybind11::object reduction;         // when kExpected, until it is reclaimed
  };

  Slot& slot(std::size_t index) { return slots_.at(index); }
  bool Note(Slot& slot);
  static void Keep(Slot& slot, pybind11::object gradient);
  void PutIntoView(std::size_t index);
  bool FindSet();
  bool SubmitOne(Slot& slot, bool will_wait);
  void Move(Slot& slot, State state);
  void FlushIfLast();
  static bool IsOurs(const Slot& slot);

  const CollectorOptions options_;
  int passes_ = options_.passes;
  std::vector<Slot> slots_;
  std::size_t viewed_bytes_ = 0;     // of all views
  std::size_t pending_ = 0;          // not kAwaited
  std::size_t last_pending_ = 0;     // … in the step before, at its end
  std::shared_ptr<ProcessSet> set_;  // of what is under way
};

}  // namespace hora::bindings
