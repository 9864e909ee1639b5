// The entry point for all operations of one torch.distributed group.
#pragma once

#include <pybind11/pybind11.h>

#include <cstdint>
#include <memory>

#include "hora/bindings/c10d/call_plan.h"
#include "hora/bindings/c10d/collective_queue.h"
#include "hora/bindings/c10d/operation.h"
#include "hora/bindings/c10d/point_to_point.h"

namespace hora::bindings::c10d {

// Runs the methods of a ProcessGroup and creates their Work objects. Shares the group's collectives
// and transfers with those objects. Every method requires the GIL, and releases it while blocking.
class GroupCalls {
 public:
  // The Python objects from which results are made. The extension cannot derive from PyTorch's
  // Work, because c10d has no stable C++ ABI.
  struct Works {
    pybind11::type type;               // a subclass of PyTorch's Work with the same constructor
    pybind11::object done;             // the result of every synchronous collective
    pybind11::object completions;      // the CompletionThread for collectives
    pybind11::object p2p_completions;  // the CompletionThread for sends and receives
  };

  // Describes a call that Python runs as another call, on staging buffers.
  struct Staging {
    const Method* method = nullptr;  // the original call
    pybind11::object signature;      // null, or a string that must be equal on all ranks
    pybind11::object finish;         // null, or the callback of CollectiveQueue::Start
  };

  GroupCalls(int group, double timeout_s, Works works);

  // Starts the method `name` and returns its Work. A synchronous collective blocks. Returns None if
  // `arguments` are not in the long form, or if Python must stage the call (see PlanCall) or order
  // it (see CollectiveQueue::NeedsOrderingInPython). A call with `staging.method` is already
  // ordered.
  pybind11::object Call(PyObject* name, PyObject* arguments, const Staging& staging);

  CollectiveQueue& collectives() const { return *collectives_; }
  PointToPoint& p2p() const { return *p2p_; }

 private:
  struct Started {
    std::unique_ptr<Operation> operation;  // null if nothing was started, or if `is_done`
    std::uint64_t number = 0;              // of the last collective
    bool is_done = false;                  // the call has completed and needs no Work of its own
  };

  Started StartCollective(const Method& method, PyObject* arguments, const Staging& staging);
  Started StartCoalesced(const Method& method, PyObject* arguments);
  Started StartMessage(const Method& method, PyObject* arguments, const Staging& staging);
  pybind11::object MakeWork(const Method& method, PyObject* name, PyObject* arguments,
                            Started started) const;

  const int group_;
  const Works works_;
  const pybind11::object init_work_;  // PyTorch's Work.__init__
  const std::shared_ptr<CollectiveQueue> collectives_;
  const std::shared_ptr<PointToPoint> p2p_;
};

}  // namespace hora::bindings::c10d
