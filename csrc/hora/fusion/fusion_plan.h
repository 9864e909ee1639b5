// Tensor fusion. The plan is a pure function of agreed responses, so each rank computes it locally.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "hora/wire/response.h"

namespace hora {

struct Batch {
  // One tensor of one planned response.
  struct Member {
    std::uint32_t response = 0;
    std::uint32_t tensor = 0;

    friend bool operator==(const Member&, const Member&) = default;
  };

  OpParams params;              // the first member's; `shape` and `rest` are unused
  std::vector<Member> members;  // ascending
  // Allgather: the bytes that each rank sends. Reducescatter: the bytes that each rank receives.
  // Alltoall: empty, because the sizes are known only at execution. Otherwise one entry, the total.
  std::vector<std::uint64_t> bytes_per_rank;
};

// The rows [first, first + count) that a rank receives from a reducescatter. The first
// `rows % size` ranks get one extra row.
struct RowRange {
  std::int64_t first = 0;
  std::int64_t count = 0;
};
RowRange RowsOfRank(std::int64_t rows, int rank, int size);

// Returns the rows of a tensor that a rank sends in an allgather, or receives in a reducescatter.
std::int64_t RowCountOf(const Response& response, std::uint32_t tensor, int rank, int size);

// Groups tensors into batches, ordered by their first member. Skips responses with an error.
//
// The members of a batch have the same absent ranks and the same parameters, except for the shape
// and, in a broadcast, the dtype. A batch holds at most `threshold_bytes` (0 disables fusion),
// unless a single unit is larger. A unit is a tensor, or a group's tensors of one dtype, and is
// never split. Barrier, join, alltoall and buckets (see kBucketCall) never fuse.
std::vector<Batch> PlanFusion(std::span<const SharedResponse> agreed, int size,
                              std::size_t threshold_bytes);

// Splits a batch of PlanFusion into one batch per response. Their contents do not depend on which
// responses were agreed together, and so not on timing.
std::vector<Batch> SplitByResponse(const Batch& batch, std::span<const SharedResponse> agreed,
                                   int size);

}  // namespace hora
