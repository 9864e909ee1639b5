// Compares the sizes that ranks send with the outputs that the caller has provided.
#pragma once

#include <cstdint>
#include <span>
#include <string_view>

#include "hora/base/status.h"
#include "hora/queue/tensor_entry.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Returns kInvalidArgument for a group rank that sends another number of bytes than its part of
// entry.output_parts holds. `totals` precedes that statement in the message.
Status OutputPartError(const TensorEntry& entry, int rank, std::uint64_t sent_bytes,
                       const RankMap& global_ranks, std::string_view totals = "");
// Returns that error for the first such rank, or OK. `sent_bytes` is indexed by rank.
Status CheckOutputParts(const TensorEntry& entry, std::span<const std::uint64_t> sent_bytes,
                        const RankMap& global_ranks);

}  // namespace hora
