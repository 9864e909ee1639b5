// The private copy of a CPU gradient, which is reduced while the script owns the gradient.
#pragma once

#include <pybind11/pybind11.h>

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>

#include "hora/base/mutex.h"
#include "hora/bindings/gradients/gradient_access.h"

namespace hora::bindings {

// Copies memory once, on the first thread that asks. Thread-safe, and independent of the GIL.
class CopyTask {
 public:
  CopyTask(std::span<const std::byte> from, std::byte* to) : from_(from), to_(to) {}

  // Returns the checksum of the copy, which is what is sent even if the source changes meanwhile.
  std::uint32_t Finish();

 private:
  const std::span<const std::byte> from_;
  std::byte* const to_;
  Mutex mutex_;
  std::optional<std::uint32_t> checksum_ HORA_GUARDED_BY(mutex_);
};

// Owns a buffer, which it reuses in every step. All methods require the GIL, and keep it, so that
// no other thread can free the gradient's memory.
class GradientCopy {
 public:
  GradientCopy() = default;
  ~GradientCopy() { Finish(); }
  GradientCopy(const GradientCopy&) = delete;
  GradientCopy& operator=(const GradientCopy&) = delete;

  // Returns the tensor for a new copy, which is sparse or has no gaps. A row-major or channels-last
  // gradient keeps its layout. Finish or Defer must follow.
  pybind11::object Begin(pybind11::handle gradient, const GradientQueries& queries);
  // Completes the copy, and records its checksum.
  void Finish();
  // Returns a function for TensorEntry::write_input, so that the backward pass can continue during
  // the copy. If the copy cannot wait, completes it and returns null.
  std::function<void()> Defer(pybind11::handle parameter, const GradientQueries& queries);
  // Returns true if the gradient has the shape, the dtype and the checksum of the copy.
  bool Matches(pybind11::handle gradient, const GradientQueries& queries);
  // Gives a dense gradient the values of the copy, which must no longer be in use. The gradient
  // keeps its memory, because the script may have stored the address.
  void Deliver(pybind11::handle gradient);
  void Free();

 private:
  bool Fits(pybind11::handle gradient) const;

  pybind11::object buffer_;         // null before the first Begin
  std::shared_ptr<CopyTask> task_;  // set from Begin until Finish, for a large gradient
  pybind11::object source_;         // keeps the memory alive that `task_` reads
  std::uint32_t checksum_ = 0;
};

}  // namespace hora::bindings
