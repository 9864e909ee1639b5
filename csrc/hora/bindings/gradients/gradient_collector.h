// The autograd hook of an optimizer's parameters.
#pragma once

#include <pybind11/pybind11.h>

#include <cstddef>
#include <deque>
#include <memory>
#include <utility>
#include <vector>

#include "hora/bindings/gradients/gradient_records.h"
#include "hora/bindings/gradients/gradient_sender.h"
#include "hora/tensor/tensor_view.h"

namespace hora::bindings {

struct CollectorCallbacks {
  pybind11::object on_first_pass;    // (index): the first hook since Reset has begun
  pybind11::object on_first_ready;   // (): the first gradient since Reset is ready
  pybind11::object on_ready;         // (index): a gradient overlaps, and Python must submit it
  pybind11::object on_further_pass;  // (index): a ready gradient got another pass; may raise
  pybind11::object on_foreign;       // (index): only Python can copy a gradient into its view
  // The next two are None unless the owner counts whole backward passes.
  pybind11::object on_unknown_pass;  // (): a hook runs, and no pass is open
  pybind11::object is_last_hook;     // (index) -> whether no other hook follows this one
};

struct CollectorSettings {
  int passes = 1;             // backward passes per optimizer step
  bool counts_passes = true;  // if false, no gradient becomes ready
  // Unless None, called with the index after every backward pass. It may replace the gradient.
  pybind11::object on_gradient = pybind11::none();
  // Unless None, called with the index of a gradient at least once in every backward pass. It
  // precedes on_gradient.
  pybind11::object on_every_pass = pybind11::none();
};

// Counts each parameter's backward passes. After the last one, it records the gradient as ready
// and, if the gradient overlaps, passes it to the sender. A further pass sends nothing.
//
// An owner that counts whole passes brackets each with OpenPass and ClosePass. Only the first hook
// of a parameter in a pass then has an effect. All methods require the GIL.
//
// Autograd runs the hooks of CPU and GPU parameters on two threads, and PyTorch's functions release
// the GIL. OnGradient therefore holds `lock`, also during its callbacks. Each collector has its own
// lock, because a callback may wait for another rank, which may be in another optimizer's hook.
class GradientCollector {
 public:
  GradientCollector(std::shared_ptr<GradientRecords> records,
                    std::shared_ptr<GradientSender> sender, CollectorCallbacks callbacks);
  GradientCollector(const GradientCollector&) = delete;
  GradientCollector& operator=(const GradientCollector&) = delete;

  // A threading.RLock. Other code that uses the optimizer's state during a pass must hold it.
  const pybind11::object& lock() const { return lock_; }

  void Configure(CollectorSettings settings) { settings_ = std::move(settings); }
  // Replaces or appends a parameter, which then has no view and no backward pass.
  void SetParameter(std::size_t index, pybind11::object parameter);
  // Stores the parameter's gradients in `view`, a dense tensor of the same shape and dtype.
  void SetView(std::size_t index, pybind11::object view);

  // With `may_send`, a dense gradient becomes ready unless another hook follows. All others only
  // accumulate.
  void OpenPass(bool may_send);
  std::vector<std::size_t> ClosePass();  // returns the gradients that the pass has accumulated

  void OnGradient(std::size_t index);  // called after autograd accumulates the gradient
  int PassesLeft(std::size_t index) const { return settings_.passes - slots_.at(index).passes; }
  // The gradients that have become ready since Reset, the earliest first.
  const std::vector<std::size_t>& ready_order() const { return ready_order_; }
  void Reset();  // forgets all backward passes, and resets the records and the sender

 private:
  struct Slot {
    int passes = 0;
    bool is_in_pass = false;  // its hook has run since ClosePass
    pybind11::object view;    // null if there is none
    TensorView view_memory;
  };

  bool MaySend(std::size_t index) const;
  void Count(std::size_t index, bool counts_pass, bool may_begin_pass);
  bool MoveIntoView(std::size_t index);

  const std::shared_ptr<GradientRecords> records_;
  const std::shared_ptr<GradientSender> sender_;
  const CollectorCallbacks callbacks_;
  const pybind11::object lock_;
  CollectorSettings settings_;
  std::deque<Slot> slots_;        // a callback may append while a method holds a reference
  std::size_t viewed_bytes_ = 0;  // total size of all views
  bool has_pass_ = false;
  bool is_pass_open_ = false;
  bool may_pass_send_ = false;
  std::vector<std::size_t> in_pass_;  // the slots with is_in_pass
  std::vector<std::size_t> ready_order_;
  std::size_t last_ready_ = 0;  // the number of ready gradients in the last step that had any
};

}  // namespace hora::bindings
