// The private copy of a CPU gradient, which is reduced while the script owns the gradient.
#pragma once

#include <pybind11/pybind11.h>

#include <cstdint>

#include "hora/bindings/gradients/gradient_access.h"

namespace hora::bindings {

// Owns a buffer, which it reuses in every step. All methods require the GIL, and keep it, so that
// no other thread can free the gradient's memory.
class GradientCopy {
 public:
  // Copies the gradient, records its checksum, and returns the copy: a row-major or sparse tensor.
  pybind11::object Take(pybind11::handle gradient, const GradientQueries& queries);
  // Returns true if the gradient has the shape, the dtype and the checksum that it had in Take.
  bool Matches(pybind11::handle gradient, const GradientQueries& queries) const;
  // Gives a dense gradient the values of the copy, which must no longer be in use.
  void Deliver(pybind11::handle gradient, const GradientQueries& queries);
  void Free() { buffer_ = {}; }

 private:
  bool Fits(pybind11::handle gradient) const;

  pybind11::object buffer_;  // null before the first Take
  std::uint32_t checksum_ = 0;
};

}  // namespace hora::bindings
