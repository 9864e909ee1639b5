#include "hora/negotiation/readiness_table.h"

#include <gtest/gtest.h>

#include "support/status_assertions.h"

namespace hora {
namespace {

constexpr std::size_t kAll = 1u << 30;

// Returns the table of rank 1, whose children have the subtrees {2, 3} and {4}.
ReadinessTable Table() { return ReadinessTable({{1, 2}, {2, 4}, {4, 5}}); }

Response Cached() {
  Response response;
  response.name = "w";
  response.params.kind = OpKind::kAllgather;
  response.params.shape = {0, 2};
  response.first_dims = {10, 11, 12, 13, 14, 15, 16, 17};
  return response;
}

SubtreeRequest MakeRequest(int rank, const OpParams& params) {
  SubtreeRequest request;
  request.name = "w";
  request.variants.emplace_back();
  request.variants.back().params = params;
  request.variants.back().ranks.Add(rank);
  return request;
}

SubtreeRequest MakeRequest(int rank, Shape shape) {
  OpParams params;
  params.shape = std::move(shape);
  return MakeRequest(rank, params);
}

const Response kCached = Cached();

TEST(ReadinessTable, SlotIsReadyWhenAllContributorsReportIt) {
  ReadinessTable table = Table();
  EXPECT_OK(table.AddSlots(0, RankSet::Of({1, 70})));
  EXPECT_OK(table.AddSlots(1, RankSet::Of({1, 70})));
  EXPECT_FALSE(table.has_ready());
  EXPECT_OK(table.AddSlot(2, 70));
  EXPECT_TRUE(table.has_ready());
  EXPECT_FALSE(table.AgreeSlots(RankSet::Of(70)));  // not reported to the parent yet
  EXPECT_EQ(table.TakeSlots(), RankSet::Of(70));
  EXPECT_FALSE(table.has_ready());
  EXPECT_FALSE(table.AgreeSlots(RankSet::Of({1, 70})));
  EXPECT_FALSE(table.AddSlot(0, 70).ok());  // still the same round
  EXPECT_TRUE(table.AgreeSlots(RankSet::Of(70)));
  EXPECT_OK(table.AddSlot(0, 70));
  EXPECT_EQ(table.SubmittedRanks("?", 1), RankSet::Of({1, 2, 3}));
}

TEST(ReadinessTable, ExpandKeepsContributors) {
  ReadinessTable table = Table();
  EXPECT_OK(table.AddSlot(1, 5));
  table.Expand(5, kCached);
  EXPECT_TRUE(table.IsExpanded(5));
  EXPECT_FALSE(table.AddRequest(1, table.Repeat(1, kCached)).ok());
  EXPECT_OK(table.AddRequest(2, table.Repeat(2, kCached)));
  SubtreeRequest own = MakeRequest(1, kCached.params);
  own.variants[0].first_dims = {{1, 99}};
  EXPECT_OK(table.AddRequest(0, own));
  EXPECT_TRUE(table.TakeSlots().empty());
  const auto requests = table.TakeRequests(kAll);
  ASSERT_EQ(requests.size(), 1u);
  ASSERT_EQ(requests[0].variants.size(), 1u);
  EXPECT_EQ(requests[0].variants[0].ranks, RankSet::Of({1, 2, 3, 4}));
  EXPECT_EQ(requests[0].variants[0].first_dims,
            (std::vector<RankRows>{{1, 99}, {2, 12}, {3, 13}, {4, 14}}));
  EXPECT_TRUE(table.AgreeName("w", 5, {}));
  EXPECT_FALSE(table.IsExpanded(5));
}

TEST(ReadinessTable, ReadySlotExpandsToReadyRequest) {
  ReadinessTable table = Table();
  for (int contributor = 0; contributor < 3; ++contributor) {
    EXPECT_OK(table.AddSlot(contributor, 5));
  }
  table.Expand(5, kCached);
  table.ForgetSlot(5);
  EXPECT_FALSE(table.IsExpanded(5));
  EXPECT_TRUE(table.TakeSlots().empty());
  ASSERT_EQ(table.TakeRequests(kAll).size(), 1u);
  EXPECT_FALSE(table.has_ready());
}

TEST(ReadinessTable, TakenSlotExpandsToTakenRequest) {
  ReadinessTable table = Table();
  for (int contributor = 0; contributor < 3; ++contributor) {
    EXPECT_OK(table.AddSlot(contributor, 5));
  }
  table.TakeSlots();
  table.Expand(5, kCached);
  table.ForgetSlot(5);
  EXPECT_FALSE(table.has_ready());
  EXPECT_FALSE(table.AddRequest(0, table.Repeat(0, kCached)).ok());
  EXPECT_TRUE(table.AgreeName("w", -1, {}));
  EXPECT_OK(table.AddRequest(0, table.Repeat(0, kCached)));
}

TEST(ReadinessTable, VariantsAreIndependentOfArrivalOrder) {
  ReadinessTable forwards({{0, 1}, {1, 2}, {2, 3}});
  ReadinessTable backwards({{0, 1}, {1, 2}, {2, 3}});
  for (int rank = 0; rank < 3; ++rank) {
    EXPECT_OK(forwards.AddRequest(rank, MakeRequest(rank, Shape{rank % 2})));
    EXPECT_OK(backwards.AddRequest(2 - rank, MakeRequest(2 - rank, Shape{rank % 2})));
  }
  const auto requests = forwards.TakeRequests(kAll);
  EXPECT_EQ(requests, backwards.TakeRequests(kAll));
  EXPECT_EQ(requests[0].variants[0].ranks, RankSet::Of({0, 2}));
}

// The slot stays expanded as long as the table holds a request with its name.
TEST(ReadinessTable, LateRequestStartsNextRound) {
  ReadinessTable table = Table();
  SubtreeRequest join = MakeRequest(2, OpParams{.kind = OpKind::kJoin});
  join.name = kJoinName;
  join.variants[0].ranks.Add(3);
  table.AddJoined(2);
  table.AddJoined(3);
  EXPECT_OK(table.AddRequest(1, join));
  table.Expand(5, kCached);
  EXPECT_OK(table.AddRequest(0, table.Repeat(0, kCached)));
  EXPECT_OK(table.AddRequest(2, table.Repeat(2, kCached)));
  ASSERT_EQ(table.TakeRequests(kAll).size(), 1u);
  EXPECT_OK(table.AddRequest(1, table.Repeat(1, kCached)));
  EXPECT_FALSE(table.AddRequest(1, table.Repeat(1, kCached)).ok());
  EXPECT_FALSE(table.AgreeName("w", 5, {}));
  EXPECT_FALSE(table.AgreeName("w", 5, RankSet::Of(2)));
  EXPECT_FALSE(table.AgreeName("w", 5, RankSet::Of(4)));
  EXPECT_TRUE(table.AgreeName("w", 5, RankSet::Of({2, 3, 9})));  // 9 is in another subtree
  EXPECT_TRUE(table.IsExpanded(5));
  EXPECT_EQ(table.SubmittedRanks("w", 5), RankSet::Of({2, 3}));
  table.EndJoin();
  EXPECT_OK(table.AddRequest(0, table.Repeat(0, kCached)));
  EXPECT_FALSE(table.has_ready());
  EXPECT_OK(table.AddRequest(2, table.Repeat(2, kCached)));
  ASSERT_EQ(table.TakeRequests(kAll).size(), 1u);
  EXPECT_TRUE(table.AgreeName("w", 5, {}));
  EXPECT_FALSE(table.IsExpanded(5));
}

TEST(ReadinessTable, EndJoinDropsPartialContributions) {
  ReadinessTable table = Table();
  table.AddJoined(3);
  table.AddJoined(4);
  SubtreeRequest join = MakeRequest(4, OpParams{.kind = OpKind::kJoin});
  join.name = kJoinName;
  EXPECT_OK(table.AddRequest(2, join));
  EXPECT_OK(table.AddRequest(0, MakeRequest(1, Shape{2})));
  EXPECT_OK(table.AddRequest(1, MakeRequest(2, Shape{2})));  // without rank 3
  const auto taken = table.TakeRequests(kAll);
  ASSERT_EQ(taken.size(), 1u);
  EXPECT_EQ(taken[0].variants[0].ranks, RankSet::Of({1, 2}));
  table.EndJoin();
  EXPECT_EQ(table.SubmittedRanks("w", -1), RankSet::Of(1));
  SubtreeRequest whole = MakeRequest(2, Shape{2});
  whole.variants[0].ranks.Add(3);
  EXPECT_OK(table.AddRequest(1, whole));
  EXPECT_OK(table.AddRequest(2, MakeRequest(4, Shape{2})));
  EXPECT_EQ(table.TakeRequests(kAll).at(0).variants.at(0).ranks, RankSet::Of({1, 2, 3, 4}));
}

TEST(ReadinessTable, JoinIsTakenLast) {
  ReadinessTable table({{0, 1}});
  table.AddJoined(0);
  SubtreeRequest join = MakeRequest(0, OpParams{.kind = OpKind::kJoin});
  join.name = kJoinName;
  EXPECT_OK(table.AddRequest(0, join));
  EXPECT_OK(table.AddRequest(0, MakeRequest(0, Shape{1})));
  EXPECT_EQ(table.TakeRequests(1).at(0).name, "w");
  EXPECT_EQ(table.TakeRequests(1).at(0).name, kJoinName);
  EXPECT_FALSE(table.has_ready());
}

TEST(ReadinessTable, TakeRequestsSplitsLargeBatches) {
  ReadinessTable table({{0, 1}});
  for (int i = 0; i < 100; ++i) {
    SubtreeRequest request = MakeRequest(0, Shape{1});
    request.name = std::to_string(i);
    EXPECT_OK(table.AddRequest(0, std::move(request)));
  }
  std::vector<std::string> names;
  int batches = 0;
  for (; table.has_ready(); ++batches) {
    for (const auto& request : table.TakeRequests(2000)) names.push_back(request.name);
  }
  EXPECT_GT(batches, 3);
  ASSERT_EQ(names.size(), 100u);
  EXPECT_EQ(names[42], "42");
}

}  // namespace
}  // namespace hora
