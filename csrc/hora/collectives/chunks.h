// How bulk is cut.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "hora/base/int_math.h"

namespace hora {

// How `total` bytes are cut into steps: as few as possible, as even as possible. Chunks are
// multiples of 64 bytes, hence of every element size.
struct Chunks {
  std::uint64_t count = 0;  // steps
  std::size_t bytes = 0;    // of every chunk but the last
  std::uint64_t total = 0;

  static Chunks Of(std::uint64_t total, std::size_t max_bytes);

  std::uint64_t Offset(std::uint64_t index) const { return index * bytes; }
  std::size_t BytesAt(std::uint64_t index) const {
    const std::uint64_t offset = Offset(index);
    if (offset >= total) return 0;
    return total - offset < bytes ? static_cast<std::size_t>(total - offset) : bytes;
  }
};

// Memory that steps pass through; grows to what a step needs, and is kept.
inline std::span<std::byte> EnsureCapacity(std::vector<std::byte>& memory, std::size_t bytes) {
  if (memory.size() < bytes) memory.resize(bytes);
  return std::span(memory).first(bytes);
}

// What one rank moves to another (or to all) in as many steps as everybody takes: even shares, of
// whole elements and cache lines.
class EvenSplit {
 public:
  EvenSplit() = default;
  EvenSplit(std::uint64_t total, std::uint64_t steps)
      : total_(total), bytes_(steps == 0 ? 0 : CeilDivide(CeilDivide(total, steps), 64) * 64) {}

  std::uint64_t OffsetAt(std::uint64_t step) const { return std::min(step * bytes_, total_); }
  std::uint64_t BytesAt(std::uint64_t step) const { return OffsetAt(step + 1) - OffsetAt(step); }

 private:
  std::uint64_t total_ = 0;
  std::uint64_t bytes_ = 0;  // of every step but the last ones
};

}  // namespace hora
