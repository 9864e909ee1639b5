// Splitting of large transfers into steps, and scratch buffers for those steps.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "hora/base/int_math.h"

namespace hora {

// Splits `total` bytes into as few chunks as possible, of nearly equal size. The chunk size is a
// multiple of 64 bytes, and therefore of every element size.
struct Chunks {
  std::uint64_t count = 0;
  std::size_t bytes = 0;  // size of every chunk except the last
  std::uint64_t total = 0;

  static Chunks Of(std::uint64_t total, std::size_t max_bytes);

  std::uint64_t Offset(std::uint64_t index) const { return index * bytes; }
  std::size_t BytesAt(std::uint64_t index) const {
    const std::uint64_t offset = Offset(index);
    if (offset >= total) return 0;
    return total - offset < bytes ? static_cast<std::size_t>(total - offset) : bytes;
  }
};

// Returns the first `bytes` bytes of a scratch buffer, growing the buffer if necessary.
inline std::span<std::byte> EnsureCapacity(std::vector<std::byte>& memory, std::size_t bytes) {
  if (memory.size() < bytes) memory.resize(bytes);
  return std::span(memory).first(bytes);
}

// Splits `total` bytes evenly over a given number of steps, at multiples of 64 bytes. The last
// steps may be short or empty.
class EvenSplit {
 public:
  EvenSplit() = default;
  EvenSplit(std::uint64_t total, std::uint64_t steps)
      : total_(total), bytes_(steps == 0 ? 0 : CeilDivide(CeilDivide(total, steps), 64) * 64) {}

  std::uint64_t OffsetAt(std::uint64_t step) const { return std::min(step * bytes_, total_); }
  std::uint64_t BytesAt(std::uint64_t step) const { return OffsetAt(step + 1) - OffsetAt(step); }

 private:
  std::uint64_t total_ = 0;
  std::uint64_t bytes_ = 0;  // size of a full step
};

}  // namespace hora
