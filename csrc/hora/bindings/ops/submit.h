// The single entry point from the bindings into the engine.
#pragma once

#include <pybind11/pybind11.h>

#include <memory>
#include <optional>
#include <string_view>
#include <utility>

#include "hora/base/result.h"
#include "hora/bindings/ops/options_object.h"
#include "hora/bindings/tensor/stream_sync.h"
#include "hora/bindings/tensor/torch_callbacks.h"
#include "hora/engine/process_set.h"
#include "hora/queue/tensor_entry.h"

namespace hora::bindings {

struct SubmitArgs {
  const Options& options;
  // A tensor or tuple of tensors, whose class is used to query the current CUDA stream. If
  // `operand` is null, torch.Tensor is used.
  pybind11::handle operand;
  bool has_input = true;           // if false, the output defines dtype, device and shape
  bool will_wait = false;          // see ProcessSet::Submit
  bool expects_more = false;       // see Handle::expects_more
  std::string_view auto_name_tag;  // if not empty, a string literal; see NameRing
  std::optional<ProfilerRange>* range = nullptr;  // if not null, opened while the profiler records
};

struct Submission {
  std::shared_ptr<Handle> handle;
  std::shared_ptr<StreamSync> stream_sync;  // null for CPU tensors
};

// Fills in the request in `entry`, orders it after the current CUDA stream, and submits it to
// `set`. `entry` must hold the tensors, the parameters from the options, and any explicit name.
// Nothing is submitted on failure. Requires the GIL. Propagates exceptions from PyTorch.
Result<Submission> SubmitOperation(ProcessSet& set, TensorEntry&& entry, const SubmitArgs& args);

// While a scope with `is_active` exists, its thread's operations are speculative; see
// OperationTimes. The script may run a backward pass that no step follows, on only some ranks.
class SpeculativeScope {
 public:
  explicit SpeculativeScope(bool is_active) : outer_(std::exchange(is_active_, is_active)) {}
  ~SpeculativeScope() { is_active_ = outer_; }
  SpeculativeScope(const SpeculativeScope&) = delete;
  SpeculativeScope& operator=(const SpeculativeScope&) = delete;

  static bool is_active() { return is_active_; }

 private:
  static inline thread_local bool is_active_ = false;
  const bool outer_;
};

// Restarts the generated names of one process set, or of all sets. Every rank calls this at the
// same point: when it enters a group, and after join(), when the ranks' counters may differ.
void ResetAutoNames(std::optional<int> process_set);

}  // namespace hora::bindings
