#include "hora/engine/lanes/alltoall_splits.h"

#include <gtest/gtest.h>

#include <limits>

#include "collectives/shm_group.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

TEST(NegotiatedSplit, IsEmptyUnlessAllSplitsAreEqual) {
  using Rows = std::vector<std::int64_t>;
  EXPECT_EQ(NegotiatedSplit(Rows{3, 3, 3}), Rows{3});
  EXPECT_EQ(NegotiatedSplit(Rows{0}), Rows{0});
  EXPECT_EQ(NegotiatedSplit(Rows{3, 3, 2}), Rows{});
  EXPECT_EQ(NegotiatedSplit({}), Rows{});
}

TEST(SizesOfEqualSplits, BuildsTheTableOnlyOnRequest) {
  const std::vector<std::int64_t> splits{1, 0, 3};
  const AlltoallSizes sizes = SizesOfEqualSplits(splits, 2, /*needs_table=*/true);
  EXPECT_EQ(sizes.received_rows, splits);
  EXPECT_EQ(sizes.table, (std::vector<std::uint64_t>{2, 2, 2, 0, 0, 0, 6, 6, 6}));
  EXPECT_OK(sizes.rejection);
  EXPECT_TRUE(SizesOfEqualSplits(splits, 2, /*needs_table=*/false).table.empty());
  EXPECT_EQ(SizesOfEqualSplits(splits, std::uint64_t{1} << 62, false).rejection.code(),
            StatusCode::kMismatch);
}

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
  for (const Status& status : statuses) EXPECT_OK(status);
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
