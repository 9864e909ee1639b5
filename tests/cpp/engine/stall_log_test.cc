#include "hora/engine/stall_log.h"

#include <gtest/gtest.h>

#include <vector>

#include "hora/engine/process_set.h"

namespace hora {
namespace {

std::vector<StallSummary> StallsOfOneLateRank() {
  return std::vector<StallSummary>(7, {.name = "grad.w",
                                       .submitted = RankSet::Of({0, 1}),
                                       .missing = RankSet::Of(2),
                                       .waited_ms = 10'250});
}

TEST(StallLog, TheLowestWaitingRankWarnsOncePerCause) {
  const RankMap global_ranks({4, 5, 6});
  EXPECT_TRUE(StallWarningsOf(3, 5, global_ranks, Config{}, {}, StallsOfOneLateRank()).empty());
  const auto warnings = StallWarningsOf(3, 4, global_ranks, Config{}, {}, StallsOfOneLateRank());
  ASSERT_EQ(warnings.size(), 1u);
  EXPECT_EQ(warnings[0].Unexplained(),
            "'grad.w' in process set 3 has waited 10.2 s: submitted by ranks 4-5, missing on rank "
            "6. An operation fails when it has waited 300 s; to wait longer, set "
            "HORA_STALL_ABORT_SECONDS=0.");
}

TEST(StallLog, NamesTheGroupAndItsDescription) {
  const auto warnings =
      StallWarningsOf(0, 0, RankMap(), Config{}, {"2", "experts"}, StallsOfOneLateRank());
  ASSERT_EQ(warnings.size(), 1u);
  EXPECT_TRUE(warnings[0].text.starts_with("'grad.w' in group '2' (experts) has waited"));
  EXPECT_EQ(InGroupText({"2", "undefined"}), " in group '2'");
}

}  // namespace
}  // namespace hora
