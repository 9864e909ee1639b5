// Compares the sizes that ranks send with the outputs that the caller has provided.
#pragma once

#include <cstdint>
#include <span>

#include "hora/base/status.h"
#include "hora/queue/tensor_entry.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Returns kInvalidArgument, naming the first such rank, if a rank sends another number of bytes
// than its part of entry.output_parts holds.
Status CheckOutputParts(const TensorEntry& entry, std::span<const std::uint64_t> sent_bytes,
                        const RankMap& names);

}  // namespace hora
