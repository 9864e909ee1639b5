// Partitions a batch of copies into thread blocks. All functions are constexpr, so the GPU and the
// CPU tests run the same code.
#pragma once

#include <cstddef>
#include <cstdint>

namespace hora {

inline constexpr int kThreadsPerBlock = 256;
inline constexpr std::uint32_t kVectorBytes = 16;  // widest load or store of a thread
inline constexpr std::uint32_t kVectorsInFlight = 4;

// A segment consists of `head` single elements, then `vectors` vectors of `width` elements that are
// aligned in both source and destination, then `tail` single elements.
struct SegmentSplit {
  std::uint64_t vectors = 0;
  std::uint32_t head = 0;
  std::uint32_t width = 1;
  std::uint32_t tail = 0;
};

constexpr SegmentSplit SplitAt(std::uint32_t head, std::uint32_t width, std::uint64_t elements) {
  if (head > elements) head = static_cast<std::uint32_t>(elements);
  const std::uint64_t rest = elements - head;
  return {rest / width, head, width, static_cast<std::uint32_t>(rest % width)};
}

// Splits a plain byte copy, with the widest vector to which both addresses can be aligned.
constexpr SegmentSplit SplitBytes(std::uintptr_t from, std::uintptr_t to, std::uint64_t bytes) {
  const std::uintptr_t differ = (from ^ to) | kVectorBytes;
  const auto width = static_cast<std::uint32_t>(differ & (~differ + 1));
  return SplitAt(static_cast<std::uint32_t>((~to + 1) & (width - 1)), width, bytes);
}

// Splits a scaled copy. If the addresses cannot both be aligned to a vector, the width is 1.
constexpr SegmentSplit SplitElements(std::uintptr_t from, std::uintptr_t to,
                                     std::uint32_t element_bytes, std::uint64_t elements) {
  const auto missing = static_cast<std::uint32_t>((~from + 1) & (kVectorBytes - 1));
  if (missing % element_bytes != 0 || (from ^ to) % kVectorBytes != 0)
    return SplitAt(0, 1, elements);
  return SplitAt(missing / element_bytes, kVectorBytes / element_bytes, elements);
}

// Returns the work per thread block: large enough to amortize the search for its segment, and small
// enough that the last blocks do not leave the device idle.
constexpr std::uint32_t ElementsPerBlock(std::uint32_t element_bytes) {
  return kThreadsPerBlock * kVectorsInFlight * (kVectorBytes / element_bytes);
}

// Every segment has at least one block. The first block copies the head, and the last the tail.
constexpr std::uint64_t BlocksOf(const SegmentSplit& split, std::uint32_t elements_per_block) {
  const std::uint64_t vectors_per_block = elements_per_block / split.width;
  const std::uint64_t blocks = (split.vectors + vectors_per_block - 1) / vectors_per_block;
  return blocks == 0 ? 1 : blocks;
}

// The vectors [first, last) that one block copies, and whether it also copies the head or tail.
struct BlockRange {
  std::uint64_t first = 0, last = 0;
  bool has_head = false, has_tail = false;
};

constexpr BlockRange RangeOf(const SegmentSplit& split, std::uint32_t elements_per_block,
                             std::uint32_t block) {
  const std::uint64_t vectors_per_block = elements_per_block / split.width;
  const std::uint64_t first = block * vectors_per_block;
  const bool ends = split.vectors - first <= vectors_per_block;
  return {first, ends ? split.vectors : first + vectors_per_block, block == 0, ends};
}

// The segments of one launch. Passed as a kernel argument, the table needs no device allocation or
// synchronization. It is a struct of arrays, so the search reads only `first_block`.
template <int capacity>
struct CopyTable {
  const std::byte* from[capacity];
  std::byte* to[capacity];
  std::uint64_t elements[capacity];
  std::uint32_t first_block[capacity];
  std::uint32_t segments = 0;
  std::uint32_t blocks = 0;

  // Returns false if the table or the grid is full.
  constexpr bool Add(const std::byte* source, std::byte* destination, std::uint64_t count,
                     std::uint64_t segment_blocks) {
    constexpr std::uint64_t kMaxBlocks = 0x7FFFFFFF;  // a grid's first dimension
    if (segments == capacity || segment_blocks > kMaxBlocks - blocks) return false;
    from[segments] = source;
    to[segments] = destination;
    elements[segments] = count;
    first_block[segments] = blocks;
    ++segments;
    blocks += static_cast<std::uint32_t>(segment_blocks);
    return true;
  }

  // Returns the index of the segment that `block` works on. Requires block < blocks.
  constexpr std::uint32_t SegmentAt(std::uint32_t block) const {
    std::uint32_t low = 0, high = segments;
    while (high - low > 1) {
      const std::uint32_t middle = (low + high) / 2;
      if (first_block[middle] <= block) {
        low = middle;
      } else {
        high = middle;
      }
    }
    return low;
  }
};

// Kernel arguments are limited to 32,764 bytes and are copied in full, so the common launches with
// few segments use the small table.
inline constexpr int kLargeTableCapacity = 1024;
inline constexpr int kSmallTableCapacity = 64;
static_assert(sizeof(CopyTable<kLargeTableCapacity>) + 64 <= 32764);

}  // namespace hora
