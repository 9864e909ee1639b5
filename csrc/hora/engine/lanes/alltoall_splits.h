// Exchange of alltoall splits. They change with every call, so they are sent before the data
// instead of being negotiated.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "hora/base/result.h"
#include "hora/collectives/collective_backend.h"

namespace hora {

// The number of rows that each rank sends to each rank. A value type.
class SplitTable {
 public:
  explicit SplitTable(int size);

  std::int64_t rows(int source, int destination) const {
    return rows_[static_cast<std::size_t>(source) * size_ + static_cast<std::size_t>(destination)];
  }
  // Returns the rows that `rank` receives from each rank.
  std::vector<std::int64_t> ReceivedBy(int rank) const;
  // Returns the table converted from rows to bytes, for CollectiveCall::bytes_per_rank. Fails with
  // kMismatch on overflow.
  Result<std::vector<std::uint64_t>> Bytes(std::uint64_t bytes_per_row) const;

  std::span<std::int64_t> RowsFrom(int source) {
    return std::span(rows_).subspan(static_cast<std::size_t>(source) * size_, size_);
  }

 private:
  std::size_t size_;
  std::vector<std::int64_t> rows_;  // indexed by source * size + destination
};

// Allgathers every rank's `splits`, which has one entry per destination. `params` must describe an
// int64 allgather. Collective; blocks and fails like CollectiveBackend::Execute.
Result<SplitTable> ExchangeSplits(CollectiveBackend& backend, const OpParams& params,
                                  std::span<std::int64_t> splits);

}  // namespace hora
