#include "hora/engine/lanes/alltoall_splits.h"

#include <gtest/gtest.h>

#include <limits>

#include "collectives/shm_group.h"

namespace hora {
namespace {

TEST(ExchangeSplitTable, GivesEveryRankAllSplits) {
  ShmGroup group(3, 1024);
  const auto statuses = group.Run([&](int rank, ShmBackend& backend) {
    std::vector<std::int64_t> splits{rank, 10 + rank, 20 + rank};
    const auto sizes = ExchangeSplitTable(backend, splits, rank, 2);
    if (!sizes) return sizes.error();
    EXPECT_EQ(sizes->table, (std::vector<std::uint64_t>{0, 20, 40, 2, 22, 42, 4, 24, 44}));
    EXPECT_EQ(sizes->received_rows,
              (std::vector<std::int64_t>{10 * rank, 10 * rank + 1, 10 * rank + 2}));
    return sizes->rejection;
  });
  for (const Status& status : statuses) EXPECT_TRUE(status.ok()) << status.ToString();
}

TEST(ExchangeSplitTable, RejectsNegativeAndOverflowingRowsOnAllRanks) {
  ShmGroup group(2, 1024);
  for (const std::int64_t rows : {std::int64_t{-1}, std::numeric_limits<std::int64_t>::max() / 4}) {
    const auto statuses = group.Run([&](int rank, ShmBackend& backend) {
      std::vector<std::int64_t> splits{0, rank == 0 ? rows : 0};
      return ExchangeSplitTable(backend, splits, rank, 8).value().rejection;
    });
    for (const Status& status : statuses) EXPECT_EQ(status.code(), StatusCode::kMismatch);
  }
}

}  // namespace
}  // namespace hora
