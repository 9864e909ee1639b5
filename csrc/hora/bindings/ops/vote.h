// A bitwise OR over the ranks, by which an optimizer's ranks decide what to reduce.
#pragma once

#include <pybind11/pybind11.h>

#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "hora/bindings/ops/bound_handle.h"
#include "hora/bindings/ops/options_object.h"

namespace hora::bindings {

// Each bit is sent as a float in an average, which the engine can fuse with the gradients. Every
// training step has a vote, so this class avoids the cost of a tensor. Requires the GIL.
class Vote {
 public:
  // Starts the allreduce that `options` describe. The caller must call Wait next, because no thread
  // is woken. Raises the error of the submission.
  Vote(std::string name, std::string_view bits, const Options& options);

  // Blocks, and returns the bits that any rank has set. Raises like BoundHandle::Wait.
  pybind11::bytes Wait();

 private:
  pybind11::bytearray memory_;  // a Python object, so that the handle can keep it alive
  std::span<float> values_;
  std::optional<BoundHandle> handle_;
};

}  // namespace hora::bindings
