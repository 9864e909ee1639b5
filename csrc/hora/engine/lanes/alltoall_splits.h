// The sizes of an alltoall. A rank whose splits are all equal negotiates that one number. If a rank
// has unequal splits, all ranks exchange their splits before the data.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "hora/base/result.h"
#include "hora/collectives/collective_backend.h"

namespace hora {

struct AlltoallSizes {
  std::vector<std::int64_t> received_rows;  // by sender
  std::vector<std::uint64_t> table;         // for CollectiveCall::bytes_per_rank; may be empty
  Status rejection;                         // kMismatch, on all ranks, if a size is too large
};

// Returns the Request::first_dims of an alltoall. `splits` has the rows for each destination.
std::vector<std::int64_t> NegotiatedSplit(std::span<const std::int64_t> splits);
// Returns the sizes of an alltoall in which rank s sends split_by_rank[s] rows to every rank.
AlltoallSizes SizesOfEqualSplits(std::span<const std::int64_t> split_by_rank,
                                 std::uint64_t row_bytes, bool needs_table);

// The next two functions are collective, and block and fail like CollectiveBackend::Execute.

// Gives every rank the sizes of all pairs of ranks, for a backend that needs them.
Result<AlltoallSizes> ExchangeSplitTable(CollectiveBackend& backend, std::span<std::int64_t> splits,
                                         int rank, std::uint64_t row_bytes);
// Tells each rank only what it receives. Only the receiver knows of a size that is too large, so
// that is an error and not a rejection.
Result<AlltoallSizes> ExchangeOwnSplits(CollectiveBackend& backend, std::span<std::int64_t> splits,
                                        std::uint64_t row_bytes);

}  // namespace hora
