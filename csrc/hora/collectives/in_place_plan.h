// Describes the parts of an allreduce that can be reduced in place in symmetric memory.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "hora/tensor/byte_stream.h"

namespace hora {

// A range at the same offset in each rank's symmetric memory. Rank r's copy starts at of(r).
struct SymmetricRange {
  std::byte* first = nullptr;
  std::size_t stride = 0;
  std::size_t bytes = 0;  // per rank

  std::byte* of(int rank) const { return first + static_cast<std::size_t>(rank) * stride; }
};

// If the plans of the ranks differ, no rank reduces in place.
struct InPlacePlan {
  std::uint64_t digest = 0;  // hash of this rank's in-place ranges; 0 if there are none
  std::vector<SymmetricRange> ranges;
  std::uint64_t bytes = 0;  // total size of `ranges`
  // The tensors of the batch that are outside symmetric memory; may be empty.
  ByteStream other_inputs;
  ByteStream other_outputs;
  bool done = false;  // set by the backend if it reduced `ranges` in place
};

}  // namespace hora
