#include "hora/engine/lanes/allgather_strings.h"

#include <gtest/gtest.h>

#include "collectives/shm_group.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

TEST(AllgatherStringsOnLane, ReturnsEveryRanksStringAndTruncatesLongOnes) {
  ShmGroup group(3, 1024);
  const std::vector<std::string> texts{"", std::string("a\0b", 3), "too long"};
  const auto statuses = group.Run([&](int rank, ShmBackend& backend) {
    const auto gathered =
        AllgatherStringsOnLane(backend, rank, 3, texts[static_cast<std::size_t>(rank)], 3);
    if (!gathered) return gathered.error();
    EXPECT_EQ(*gathered, (std::vector<std::string>{"", std::string("a\0b", 3), "too"}));
    return Status::Ok();
  });
  for (const Status& status : statuses) EXPECT_OK(status);
}

}  // namespace
}  // namespace hora
