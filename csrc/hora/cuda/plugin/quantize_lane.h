// Index math of the quantization kernels. Each warp lane handles eight consecutive elements, so a
// block of 256 elements takes one warp and a block of 64 a quarter of a warp.
#pragma once

#include <cstdint>

#include "hora/cuda/plugin/copy_table.h"

namespace hora {

inline constexpr std::uint32_t kElementsPerLane = 8;

// One lane's elements and the offsets of their encoding. See kernels/codec/quantize.h.
struct QuantizeLane {
  std::uint64_t first;    // index of the first element
  std::uint32_t count;    // 8, or fewer at the end of the tensor
  std::uint64_t scale;    // byte offset of the block's scale
  std::uint64_t payload;  // byte offset of this lane's integers
  bool writes_scale;
};

template <int bits, std::uint32_t block>
struct QuantizeLanes {
  static constexpr std::uint32_t kLanes = block / kElementsPerLane;  // of one block
  static constexpr std::uint32_t kStoredBytes = 2 + block * bits / 8;
  static_assert(kLanes <= 32 && 32 % kLanes == 0, "a block must not cross warps");

  // Returns the number of thread blocks for `elements`.
  static constexpr std::uint64_t Blocks(std::uint64_t elements) {
    constexpr std::uint64_t kPerBlock = kThreadsPerBlock * kElementsPerLane;
    return (elements + kPerBlock - 1) / kPerBlock;
  }

  static constexpr QuantizeLane At(std::uint64_t elements, std::uint32_t thread_block,
                                   std::uint32_t thread) {
    const std::uint64_t lane = std::uint64_t{thread_block} * kThreadsPerBlock + thread;
    const std::uint64_t first = lane * kElementsPerLane;
    const std::uint64_t left = first < elements ? elements - first : 0;
    const std::uint64_t scale = lane / kLanes * kStoredBytes;
    const std::uint64_t inside = lane % kLanes;
    return {first, static_cast<std::uint32_t>(left < kElementsPerLane ? left : kElementsPerLane),
            scale, scale + 2 + inside * (kElementsPerLane * bits / 8), inside == 0 && left > 0};
  }
};

}  // namespace hora
