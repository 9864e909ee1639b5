// Translates the arguments of a ProcessGroup method into an engine operation.
#pragma once

#include <pybind11/pybind11.h>

#include <span>
#include <vector>

#include "hora/bindings/ops/options_object.h"
#include "hora/engine/process_set.h"
#include "hora/queue/tensor_entry.h"

namespace hora::bindings::c10d {

class Planner;

// A method of PyTorch's ProcessGroup. methods.py describes its Python interface.
struct Method {
  enum class Kind { kCollective, kCoalesced, kSend, kReceive, kStagedOnly };

  const char* name;
  const char* call;    // the torch.distributed function, for messages
  const char* family;  // calls of one family match each other across ranks
  Py_ssize_t argument_count;
  bool takes_list;          // the first argument is a list
  bool (Planner::*plan)();  // plans a collective, or one pair of a coalesced call; else null
  Kind kind = Kind::kCollective;
};

// Returns the method with this name, or null if there is none.
const Method* FindMethod(PyObject* name);

// Returns whether `arguments` is a tuple with the operands of the method's long form.
bool HasOperandsOf(const Method& method, PyObject* arguments);

struct CallPlan {
  TensorEntry entry;  // all tensors are flat, so ranks may pass different shapes
  Options options;
  std::vector<TensorView> inputs;  // the caller's shapes
  std::vector<TensorView> outputs;
  pybind11::object input_tensors = pybind11::none();  // None, a tensor, or a tuple of tensors
  pybind11::object output_tensors = pybind11::none();
  bool is_in_place = false;  // if true, `outputs` is empty
  bool is_async = true;
};

// Fills `plan` from the tuple `arguments`, which has the method's number of items. Returns false if
// the last item is not one of PyTorch's options objects, or if Python must stage the call: the
// engine cannot use a tensor in place, an output overlaps another tensor, or the engine lacks the
// operation. Raises UsageError, with the name `call`, if the sizes on this rank contradict each
// other. Requires the GIL.
bool PlanCall(const Method& method, const char* call, PyObject* arguments, const ProcessSet& set,
              CallPlan& plan);

// Returns whether one pair of a coalesced call writes memory that another pair uses. Python must
// then stage the call.
bool PairsConflict(std::span<const CallPlan> pairs);

}  // namespace hora::bindings::c10d
