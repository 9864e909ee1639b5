#include "hora/engine/lanes/alltoall_splits.h"

#include <gtest/gtest.h>

#include <limits>

#include "collectives/shm_group.h"

namespace hora {
namespace {

TEST(SplitTable, ReturnsTheRowsThatEachRankReceives) {
  SplitTable table(2);
  table.RowsFrom(0)[1] = 3;
  table.RowsFrom(1)[1] = 4;
  EXPECT_EQ(table.ReceivedBy(1), (std::vector<std::int64_t>{3, 4}));
  EXPECT_EQ(table.Bytes(8).value(), (std::vector<std::uint64_t>{0, 24, 0, 32}));
}

TEST(SplitTable, RejectsNegativeAndOverflowingRows) {
  SplitTable table(2);
  for (const std::int64_t rows : {std::int64_t{-1}, std::numeric_limits<std::int64_t>::max() / 4}) {
    table.RowsFrom(0)[1] = rows;
    const auto bytes = table.Bytes(8);
    ASSERT_FALSE(bytes);
    EXPECT_EQ(bytes.error().code(), StatusCode::kMismatch);
  }
}

TEST(ExchangeSplits, GivesEveryRankAllSplits) {
  ShmGroup group(3, 1024);
  const OpParams integers{.kind = OpKind::kAllgather, .dtype = DType::kInt64, .shape = Shape{0}};
  const auto statuses = group.Run([&](int rank, ShmBackend& backend) {
    std::vector<std::int64_t> splits{rank, 10 + rank, 20 + rank};
    const auto table = ExchangeSplits(backend, integers, splits);
    if (!table) return table.error();
    EXPECT_EQ(table->ReceivedBy(1), (std::vector<std::int64_t>{10, 11, 12}));
    return Status::Ok();
  });
  for (const Status& status : statuses) EXPECT_TRUE(status.ok()) << status.ToString();
}

}  // namespace
}  // namespace hora
