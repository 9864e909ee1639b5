// Per-thread code of the batched copy kernels. Tests run it on the CPU, one thread at a time.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>

#include "hora/cuda/plugin/copy_table.h"
#include "hora/cuda/plugin/elements.h"

#ifdef __CUDACC__
#define HORA_UNROLL _Pragma("unroll")
#else
#define HORA_UNROLL
#endif

namespace hora {

struct alignas(16) Word16 {
  std::uint32_t x, y, z, w;
};

// The work of one thread: its block's segment and range, and its index in the block.
struct ThreadPart {
  const std::byte* from;
  std::byte* to;
  SegmentSplit split;
  BlockRange range;
  std::uint32_t thread;
};

template <class Word>
HORA_DEVICE void CopyWords(const ThreadPart& part) {
  const auto* const from = reinterpret_cast<const Word*>(part.from + part.split.head);
  auto* const to = reinterpret_cast<Word*>(part.to + part.split.head);
  constexpr std::uint32_t kStep = kThreadsPerBlock;
  std::uint64_t at = part.range.first + part.thread;
  for (; at + (kVectorsInFlight - 1) * kStep < part.range.last; at += kVectorsInFlight * kStep) {
    Word words[kVectorsInFlight];
    HORA_UNROLL
    for (std::uint32_t k = 0; k < kVectorsInFlight; ++k) words[k] = from[at + k * kStep];
    HORA_UNROLL
    for (std::uint32_t k = 0; k < kVectorsInFlight; ++k) to[at + k * kStep] = words[k];
  }
  for (; at < part.range.last; at += kStep) to[at] = from[at];
}

// Copies this thread's part of a segment that was split by SplitBytes.
HORA_DEVICE inline void CopyPart(const ThreadPart& part) {
  const SegmentSplit& split = part.split;
  if (part.range.has_head && part.thread < split.head) {
    part.to[part.thread] = part.from[part.thread];
  }
  switch (split.width) {
    case 16:
      CopyWords<Word16>(part);
      break;
    case 8:
      CopyWords<std::uint64_t>(part);
      break;
    case 4:
      CopyWords<std::uint32_t>(part);
      break;
    case 2:
      CopyWords<std::uint16_t>(part);
      break;
    default:
      CopyWords<std::uint8_t>(part);
  }
  if (part.range.has_tail && part.thread < split.tail) {
    const std::uint64_t at = split.head + split.vectors * split.width + part.thread;
    part.to[at] = part.from[at];
  }
}

// Loads one element from a possibly unaligned address.
template <class T>
HORA_DEVICE T LoadElement(const std::byte* from) {
  if (reinterpret_cast<std::uintptr_t>(from) % sizeof(T) == 0) {
    return *reinterpret_cast<const T*>(from);
  }
  T value;
  std::memcpy(&value, from, sizeof(T));
  return value;
}

template <class T>
HORA_DEVICE void StoreElement(T value, std::byte* to) {
  if (reinterpret_cast<std::uintptr_t>(to) % sizeof(T) == 0) {
    *reinterpret_cast<T*>(to) = value;
  } else {
    std::memcpy(to, &value, sizeof(T));
  }
}

template <class Operation>
HORA_DEVICE void TransformElement(const Operation& operation, const ThreadPart& part,
                                  std::uint64_t at) {
  using Stored = typename Operation::Stored;
  const std::uint64_t offset = at * sizeof(Stored);
  StoreElement<Stored>(operation(LoadElement<Stored>(part.from + offset)), part.to + offset);
}

template <class Operation>
HORA_DEVICE Word16 TransformVector(const Operation& operation, Word16 vector) {
  using Stored = typename Operation::Stored;
  constexpr std::uint32_t kWidth = kVectorBytes / sizeof(Stored);
  Stored elements[kWidth];
  std::memcpy(elements, &vector, sizeof(vector));
  HORA_UNROLL
  for (std::uint32_t i = 0; i < kWidth; ++i) elements[i] = operation(elements[i]);
  std::memcpy(&vector, elements, sizeof(vector));
  return vector;
}

template <class Operation>
HORA_DEVICE void TransformVectors(const Operation& operation, const ThreadPart& part) {
  constexpr std::uint32_t kStep = kThreadsPerBlock;
  const std::uint64_t offset = part.split.head * sizeof(typename Operation::Stored);
  const auto* const from = reinterpret_cast<const Word16*>(part.from + offset);
  auto* const to = reinterpret_cast<Word16*>(part.to + offset);
  std::uint64_t at = part.range.first + part.thread;
  // Scaling a vector of 8-bit elements takes hundreds of instructions, so overlapping the loads
  // would gain little, and would add half to the kernels' compile time.
  if constexpr (sizeof(typename Operation::Stored) > 1) {
    for (; at + (kVectorsInFlight - 1) * kStep < part.range.last; at += kVectorsInFlight * kStep) {
      Word16 inputs[kVectorsInFlight];
      HORA_UNROLL
      for (std::uint32_t k = 0; k < kVectorsInFlight; ++k) inputs[k] = from[at + k * kStep];
      HORA_UNROLL
      for (std::uint32_t k = 0; k < kVectorsInFlight; ++k) {
        to[at + k * kStep] = TransformVector(operation, inputs[k]);
      }
    }
  }
  for (; at < part.range.last; at += kStep) to[at] = TransformVector(operation, from[at]);
}

// Transforms this thread's part of a segment that was split by SplitElements.
template <class Operation>
HORA_DEVICE void TransformPart(const Operation& operation, const ThreadPart& part) {
  const SegmentSplit& split = part.split;
  if (part.range.has_head && part.thread < split.head) {
    TransformElement(operation, part, part.thread);
  }
  if (split.width > 1) {
    TransformVectors(operation, part);
  } else {
    std::uint64_t at = part.range.first + part.thread;
    for (; at < part.range.last; at += kThreadsPerBlock) TransformElement(operation, part, at);
  }
  if (part.range.has_tail && part.thread < split.tail) {
    TransformElement(operation, part, split.head + split.vectors * split.width + part.thread);
  }
}

// Returns the work of one thread in a launch. `Split` is ByteSplit or ElementSplit.
template <class Split, int capacity>
HORA_DEVICE ThreadPart PartOf(const CopyTable<capacity>& table, std::uint32_t block,
                              std::uint32_t thread) {
  const std::uint32_t segment = table.SegmentAt(block);
  ThreadPart part{table.from[segment], table.to[segment], {}, {}, thread};
  part.split = Split::Of(part.from, part.to, table.elements[segment]);
  part.range = RangeOf(part.split, Split::kPerBlock, block - table.first_block[segment]);
  return part;
}

struct ByteSplit {
  static constexpr std::uint32_t kPerBlock = ElementsPerBlock(1);
  HORA_DEVICE static SegmentSplit Of(const std::byte* from, std::byte* to, std::uint64_t bytes) {
    return SplitBytes(reinterpret_cast<std::uintptr_t>(from), reinterpret_cast<std::uintptr_t>(to),
                      bytes);
  }
};

template <class Operation>
struct ElementSplit {
  static constexpr std::uint32_t kBytes = sizeof(typename Operation::Stored);
  static constexpr std::uint32_t kPerBlock = ElementsPerBlock(kBytes);
  HORA_DEVICE static SegmentSplit Of(const std::byte* from, std::byte* to, std::uint64_t elements) {
    return SplitElements(reinterpret_cast<std::uintptr_t>(from),
                         reinterpret_cast<std::uintptr_t>(to), kBytes, elements);
  }
};

}  // namespace hora
