// Starts point-to-point transfers of CPU tensors. Requires the GIL.
#pragma once

#include <pybind11/pybind11.h>

#include <cstdint>

namespace hora::bindings::c10d {

struct Message {
  bool is_send = false;
  pybind11::handle tensor;
  int peer = -1;  // a group rank; -1 receives from any rank
  std::int32_t tag = 0;
};

// Returns the transfer's `_core.Handle`. Adds the messages of a torch.distributed group to the
// flight recorder. Raises TypeError unless the tensor is dense and on the CPU.
pybind11::object StartMessage(const Message& message, int process_set);

}  // namespace hora::bindings::c10d
