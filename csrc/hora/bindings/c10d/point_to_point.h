// Sends and receives of CPU tensors. Everything here requires the GIL.
#pragma once

#include <pybind11/pybind11.h>

#include <cstdint>
#include <map>
#include <memory>

#include "hora/bindings/c10d/operation.h"
#include "hora/engine/process_set.h"

namespace hora::bindings::c10d {

struct Route {
  bool is_send = false;
  int peer = -1;  // a group rank; -1 receives from any rank
  std::int32_t tag = 0;
};

// Returns true if `tensor` is dense and on the CPU, and fills `view`.
bool ReadHostTensor(pybind11::handle tensor, TensorView& view);

// Starts a transfer, which uses the memory of `view` until its handle is done.
std::shared_ptr<Handle> StartTransfer(ProcessSet& set, const Route& route, const TensorView& view,
                                      Mailbox::Fit fit = Mailbox::Fit::kExact);

// The sends and receives of one torch.distributed group. The group's timeout cancels a transfer,
// whereas the timeout of Operation::Wait leaves it pending. Never blocks.
class PointToPoint : public std::enable_shared_from_this<PointToPoint> {
 public:
  PointToPoint(int group, double timeout_s) : group_(group), timeout_s_(timeout_s) {}

  // Starts a transfer and adds it to the flight recorder. Returns null if Python must stage the
  // tensor. `finish` is null or has the contract of CollectiveQueue::Start.
  std::unique_ptr<Operation> Start(const Route& route, pybind11::handle tensor,
                                   pybind11::object finish);

  // Fails the transfers of `route` with StallError, so that no receive takes a later message. For a
  // send, closes the connection to the peer.
  void Cancel(const Route& route, double waited_s);

  void set_timeout(double seconds) { timeout_s_ = seconds; }  // for transfers started from now on

 private:
  class Transfer;

  const int group_;
  double timeout_s_;
  // The receives whose last Wait has timed out, until the caller gets their result. A caller that
  // retries with a new receive would lose a message without an error.
  std::map<std::shared_ptr<const Handle>, Route> overdue_;
  bool has_dumped_ = false;  // a failed transfer has written the flight recorder's file
};

}  // namespace hora::bindings::c10d
