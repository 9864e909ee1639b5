// Tests join: allreduces continue without the ranks that have joined until all ranks have.
#include <gtest/gtest.h>

#include "hora/negotiation/negotiator.h"
#include "negotiation/negotiator_tree.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using std::chrono::seconds;

Request Join() { return {.name = std::string(kJoinName), .params = {.kind = OpKind::kJoin}}; }

TEST(Join, AllreduceExcludesJoinedRanks) {
  NegotiatorTree tree(7);
  tree.Submit(1, Join());
  tree.Submit(5, Join());
  tree.Settle();
  for (const int rank : {0, 2, 3, 4, 6}) tree.Submit(rank, Allreduce("x"));
  tree.Settle();
  for (int rank = 0; rank < 7; ++rank) {
    ASSERT_EQ(tree.outcome(rank).executed.size(), 1u) << rank;
    EXPECT_EQ(tree.outcome(rank).executed[0].absent, RankSet::Of({1, 5}));
    EXPECT_OK(tree.outcome(rank).executed[0].error);
    EXPECT_EQ(tree[rank].cached_count(), 0u);  // a response with absent ranks is not cached
  }
  EXPECT_EQ(tree[1].pending_count(), 1u);
}

TEST(Join, CompletesWhenAllHaveJoinedAndReturnsLastRank) {
  NegotiatorTree tree(5);
  for (const int rank : {4, 0, 1, 3, 2}) {
    tree.Submit(rank, Join());
    tree.Settle();
  }
  for (int rank = 0; rank < 5; ++rank) {
    ASSERT_EQ(tree.outcome(rank).executed.size(), 1u);
    const Response& join = tree.outcome(rank).executed[0];
    EXPECT_EQ(join.params.kind, OpKind::kJoin);
    EXPECT_EQ(join.params.root_rank, 2);
    EXPECT_TRUE(join.absent.empty());
    EXPECT_EQ(tree[rank].pending_count(), 0u);
    EXPECT_EQ(tree[rank].cached_count(), 0u);
  }
  // The completed join no longer makes any rank absent.
  for (int rank = 0; rank < 4; ++rank) tree.Submit(rank, Allreduce("x"));
  tree.Settle();
  EXPECT_EQ(tree.outcome(0).executed.size(), 1u);
  tree.Submit(4, Allreduce("x"));
  tree.Settle();
  EXPECT_TRUE(tree.outcome(0).executed.at(1).absent.empty());
}

TEST(Join, SingleRankJoinsImmediately) {
  NegotiatorTree tree(1);
  tree.Submit(0, Join());
  tree.Settle();
  EXPECT_EQ(tree.outcome(0).executed.at(0).params.root_rank, 0);
}

TEST(Join, CacheStaysValidAcrossJoins) {
  NegotiatorTree tree(3);
  for (int round = 0; round < 3; ++round) {
    tree.SubmitEverywhere(Allreduce("x"));
    tree.Settle();
    tree.Submit(2, Join());
    for (const int rank : {0, 1}) tree.Submit(rank, Allreduce("x"));
    tree.Settle();
    EXPECT_EQ(tree.outcome(1).executed.back().absent, RankSet::Of(2));
    for (const int rank : {0, 1}) tree.Submit(rank, Join());
    tree.Settle();
    for (int rank = 0; rank < 3; ++rank) {
      EXPECT_EQ(tree[rank].cached_count(), 1u);
      EXPECT_EQ(tree.outcome(rank).executed, tree.outcome(0).executed);
    }
  }
  tree.Submit(1, Allreduce("x"));
  NegotiatorActions actions;
  tree[1].Take(actions);
  EXPECT_EQ(std::get<Readiness>(actions.send.at(0).message).cached, SlotSet::Of(0));
}

TEST(Join, SubmissionsBeforeJoinParticipate) {
  NegotiatorTree tree(7);
  tree.SubmitEverywhere(Allreduce("bit"));
  tree.Settle();
  for (const int rank : {3, 6}) {
    tree.Submit(rank, Allreduce("bit"));
    tree.Submit(rank, Allreduce("new"));
    tree.Submit(rank, Join());
  }
  tree.Settle();
  for (const int rank : {0, 1, 2, 4, 5}) {
    tree.Submit(rank, Allreduce("bit"));
    tree.Submit(rank, Allreduce("new"));
  }
  tree.Settle();
  for (int rank = 0; rank < 7; ++rank) {
    ASSERT_EQ(tree.outcome(rank).executed.size(), 3u);
    for (const Response& response : tree.outcome(rank).executed) {
      EXPECT_TRUE(response.absent.empty()) << response.name;
    }
  }
}

TEST(Join, GroupedAllreduceExcludesJoinedRanks) {
  NegotiatorTree tree(2);
  Request group = Allreduce("g");
  group.params.rest = {{DType::kFloat64, {3}}, {DType::kBFloat16, {}}};
  tree.Submit(0, Join());
  tree.Submit(1, group);
  tree.Settle();
  const Response& response = tree.outcome(0).executed.at(0);
  EXPECT_EQ(response.params, group.params);
  EXPECT_EQ(response.absent, RankSet::Of(0));
}

TEST(Join, OtherOperationsFailAndListJoinedRanks) {
  NegotiatorTree tree(3, {.global_ranks = RankMap({10, 20, 30})});
  tree.Submit(0, Join());
  tree.Submit(2, Join());
  tree.Submit(1, Broadcast("b", 1));
  tree.Submit(1, Allgather("a", 2));
  tree.Submit(1, {.name = "barrier", .params = {.kind = OpKind::kBarrier}});
  tree.Settle();
  ASSERT_EQ(tree.outcome(1).executed.size(), 3u);
  for (const Response& response : tree.outcome(1).executed) {
    EXPECT_EQ(response.error.code(), StatusCode::kMismatch);
    EXPECT_EQ(response.absent, RankSet::Of({0, 2}));
    EXPECT_TRUE(response.first_dims.empty());
  }
  EXPECT_EQ(tree.outcome(1).executed[0].error.message().substr(0, 80),
            "allgather 'a': ranks 10, 30 have joined, and only an allreduce can run without t")
      << "the responses may be in a different order";
  EXPECT_EQ(tree.outcome(0).executed, tree.outcome(1).executed);
}

TEST(Join, CauseFailsEveryOperationUntilAllRanksHaveJoined) {
  for (int failed = 0; failed < 3; ++failed) {
    NegotiatorTree tree(3);
    const int first = (failed + 1) % 3;
    const int second = (failed + 2) % 3;
    Request with_cause = Join();
    with_cause.params.call = "a rank has failed";
    tree.Submit(first, Allreduce("g"));  // before the join
    tree.Settle();
    tree.Submit(failed, with_cause);
    tree.Submit(second, Allreduce("g"));
    tree.Settle();
    ASSERT_EQ(tree.outcome(first).executed.size(), 1u);
    EXPECT_EQ(tree.outcome(first).executed[0].error.code(), StatusCode::kMismatch);
    EXPECT_EQ(tree.outcome(first).executed[0].error.message(), "allreduce 'g': a rank has failed");

    tree.Submit(first, Join());
    tree.Submit(second, Join());
    tree.Settle();
    tree.Submit(failed, Join());  // an ordinary join follows
    tree.Submit(first, Allreduce("g"));
    tree.Submit(second, Allreduce("g"));
    tree.Settle();
    ASSERT_EQ(tree.outcome(first).executed.size(), 3u);
    EXPECT_TRUE(tree.outcome(first).executed[1].error.ok());
    EXPECT_TRUE(tree.outcome(first).executed[2].error.ok());
  }
}

// Another thread of the rank may submit after the join.
TEST(Join, SubmissionAfterJoinParticipates) {
  NegotiatorTree tree(3);
  tree.Submit(2, Join());
  tree.Settle();
  tree.Submit(2, Allreduce("x"));
  tree.Settle();
  tree.Submit(0, Allreduce("x"));
  tree.Submit(1, Allreduce("x"));
  tree.Settle();
  EXPECT_TRUE(tree.outcome(2).executed.at(0).absent.empty());
  EXPECT_EQ(tree[2].pending_count(), 1u);
}

// Rank 2's late submission races with an agreement that excludes it, so it joins the next round.
TEST(Join, LateSubmissionRacingWithAgreementWaitsForNextRound) {
  NegotiatorTree tree(4);  // 0 → 1 → 2, 0 → 3
  tree.Submit(2, Join());
  tree.Settle();
  for (const int rank : {0, 1, 3}) tree.Submit(rank, Allreduce("x"));
  tree.Take(1);
  tree.Submit(2, Allreduce("x"));
  tree.Settle();
  ASSERT_EQ(tree.outcome(2).executed.size(), 1u);
  EXPECT_EQ(tree.outcome(2).executed[0].absent, RankSet::Of(2));
  EXPECT_EQ(tree[2].pending_count(), 2u);
  for (const int rank : {0, 1, 3}) tree.Submit(rank, Allreduce("x"));
  tree.Settle();
  EXPECT_TRUE(tree.outcome(2).executed.at(1).absent.empty());
  EXPECT_EQ(tree[2].pending_count(), 1u);
}

// Rank 2's late submission races with the end of the join, after which all ranks must submit it.
TEST(Join, LateSubmissionRacingWithEndOfJoinNeedsAllRanks) {
  NegotiatorTree tree(4);
  for (const int rank : {1, 2, 3}) tree.Submit(rank, Join());
  tree.Settle();
  tree.Submit(0, Join());
  tree.Take(0);                    // the agreement is in flight
  tree.Submit(2, Allreduce("x"));  // rank 1 would forward it without contributing
  tree.Settle();
  ASSERT_EQ(tree.outcome(2).executed.size(), 1u);
  EXPECT_EQ(tree.outcome(2).executed[0].params.kind, OpKind::kJoin);
  for (const int rank : {0, 1, 3}) {
    EXPECT_EQ(tree.outcome(2).executed.size(), 1u);
    tree.Submit(rank, Allreduce("x"));
    tree.Settle();
  }
  for (int rank = 0; rank < 4; ++rank) {
    ASSERT_EQ(tree.outcome(rank).executed.size(), 2u);
    EXPECT_TRUE(tree.outcome(rank).executed[1].absent.empty());
    EXPECT_OK(tree.outcome(rank).failure);
  }
}

TEST(Join, ShutdownRejectsAllPendingJoins) {
  NegotiatorTree tree(3);
  for (const int rank : {1, 2}) tree.Submit(rank, Join());
  tree.Settle();
  tree[2].Leave();
  tree.Settle();
  for (const int rank : {1, 2}) {
    EXPECT_EQ(tree.outcome(rank).rejected.at(std::string(kJoinName)).code(), StatusCode::kShutDown);
  }
  EXPECT_TRUE(tree[0].closed());
}

TEST(Join, JoinedRanksAreNotMissing) {
  NegotiatorTree tree(4);
  tree.Submit(0, Join());
  tree.Submit(3, Join());
  tree.Submit(1, Allreduce("x"));
  tree.Advance(seconds(11));
  const auto& stalled = tree.outcome(3).stalled;
  ASSERT_EQ(stalled.size(), 2u);  // the join and "x", which waits for rank 2
  for (const StallSummary& summary : stalled) {
    EXPECT_EQ(summary.missing, summary.name == "x" ? RankSet::Of(2) : RankSet::Of({1, 2}));
    EXPECT_EQ(summary.submitted, summary.name == "x" ? RankSet::Of(1) : RankSet::Of({0, 3}));
  }
}

TEST(Join, JoinDoesNotStallWhileOtherRanksProgress) {
  NegotiatorTree tree(3);
  tree.Submit(2, Join());
  for (int step = 0; step < 100; ++step) {
    for (const int rank : {0, 1}) tree.Submit(rank, Allreduce("x"));
    tree.Settle();
    tree.Advance(seconds(8));
  }
  for (int rank = 0; rank < 3; ++rank) {
    EXPECT_TRUE(tree.outcome(rank).stalled.empty());
    EXPECT_OK(tree.outcome(rank).failure);
  }
  tree.Advance(seconds(301));  // no rank submits anything
  EXPECT_EQ(tree.outcome(0).failure.code(), StatusCode::kStalled);
  EXPECT_NE(tree.outcome(0).failure.message().find("ranks 0-1 never submitted join"),
            std::string::npos);
}

}  // namespace
}  // namespace hora
