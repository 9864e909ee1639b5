#include <gtest/gtest.h>

#include "hora/negotiation/error_format.h"
#include "hora/negotiation/negotiator.h"
#include "negotiation/negotiator_tree.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using std::chrono::milliseconds;
using std::chrono::seconds;

NegotiatorOptions Limits(Duration warning = seconds(10), Duration abort = seconds(300)) {
  return {.stall_warning = warning, .stall_abort = abort};
}

TEST(Stall, HasNoDeadlineWithoutPendingSubmissions) {
  NegotiatorTree tree(3, Limits());
  for (int rank = 0; rank < 3; ++rank) EXPECT_EQ(tree[rank].NextDeadline(), TimePoint::max());
  tree.SubmitEverywhere(Allreduce("x"));
  EXPECT_EQ(tree[2].NextDeadline(), tree.now() + seconds(10));
  tree.Settle();
  for (int rank = 0; rank < 3; ++rank) EXPECT_EQ(tree[rank].NextDeadline(), TimePoint::max());
}

TEST(Stall, EveryRankReceivesOneSummaryOfTheMissingRanks) {
  NegotiatorTree tree(7, Limits());
  for (const int rank : {0, 1, 3, 5}) tree.Submit(rank, Allgather("x", 1));
  tree.Advance(seconds(100));
  for (int rank = 0; rank < 7; ++rank) {
    ASSERT_EQ(tree.outcome(rank).stalled.size(), 1u) << rank;
    const StallSummary& summary = tree.outcome(rank).stalled[0];
    EXPECT_EQ(summary.name, "x");
    EXPECT_EQ(summary.kind, OpKind::kAllgather);
    EXPECT_EQ(summary.submitted, RankSet::Of({0, 1, 3, 5}));
    EXPECT_EQ(summary.missing, RankSet::Of({2, 4, 6}));
    EXPECT_EQ(summary.waited_ms, 10250u);
  }
  for (const int rank : {2, 4, 6}) tree.Submit(rank, Allgather("x", 1));
  tree.Settle();
  EXPECT_EQ(tree.outcome(4).executed.size(), 1u);
  tree.Advance(seconds(1000));
  for (int rank = 0; rank < 7; ++rank) {
    EXPECT_EQ(tree.outcome(rank).stalled.size(), 1u);
    EXPECT_OK(tree.outcome(rank).failure);
  }
}

TEST(Stall, TimerOfASpeculativeOperationStartsWhenARankWaits) {
  for (const int waiter : {0, 3}) {
    // The entry of a rank is the time at which it began to wait.
    std::vector<TimePoint> awaited(4, TimePoint::max());
    NegotiatorOptions options = Limits();
    options.earliest_stall_start = [](const TensorEntry* entry) {
      return *reinterpret_cast<const TimePoint*>(entry);
    };
    NegotiatorTree tree(4, options);
    for (const int rank : {0, 1, 3}) {
      TimePoint* const entry = &awaited[static_cast<std::size_t>(rank)];
      tree[rank].Submit(Allreduce("x"), tree.now(), reinterpret_cast<TensorEntry*>(entry));
    }
    tree.Advance(seconds(1004));
    awaited[static_cast<std::size_t>(waiter)] = tree.now();
    tree.Advance(seconds(9));
    EXPECT_TRUE(tree.outcome(0).stalled.empty());
    tree.Advance(seconds(290));
    ASSERT_EQ(tree.outcome(0).stalled.size(), 1u);
    EXPECT_EQ(tree.outcome(0).stalled[0].waited_ms, 10250u);
    EXPECT_OK(tree.outcome(0).failure);
    tree.Advance(seconds(2));
    EXPECT_EQ(tree.outcome(0).failure.reason(), ErrorReason::kNeverSubmitted);
    EXPECT_EQ(tree.outcome(0).failure.ranks(), RankSet::Of(2));
  }
}

TEST(Stall, SpeculativeOperationDoesNotHideALaterOne) {
  int speculative = 0;
  NegotiatorOptions options = Limits();
  options.earliest_stall_start = [](const TensorEntry* entry) {
    return entry == nullptr ? TimePoint::min() : TimePoint::max();
  };
  NegotiatorTree tree(2, options);
  tree[1].Submit(Allreduce("copy"), tree.now(), reinterpret_cast<TensorEntry*>(&speculative));
  tree.Advance(seconds(5));
  tree.Submit(1, Allreduce("forgotten"));
  tree.Advance(seconds(301));
  ASSERT_EQ(tree.outcome(0).stalled.size(), 1u);
  EXPECT_EQ(tree.outcome(0).stalled[0].name, "forgotten");
  EXPECT_EQ(tree.outcome(0).failure.reason(), ErrorReason::kNeverSubmitted);
}

TEST(Stall, AbortNamesACallThatTheRootHasNotMade) {
  NegotiatorTree tree(4, Limits(seconds(1), /*abort=*/seconds(5)));
  Request request = Allreduce("x");
  request.params.call = "reduce(root=1)";
  tree.Submit(3, request);
  tree.Advance(seconds(6));
  for (int rank = 0; rank < 4; ++rank) {
    const std::string& message = tree.outcome(rank).failure.message();
    EXPECT_NE(message.find("never submitted reduce 'x'"), std::string::npos) << message;
  }
}

TEST(Stall, AbortListsAllMissingRanksForAnyWarningTime) {
  for (const Duration warning : {seconds(1), seconds(5), seconds(10)}) {
    NegotiatorTree tree(4, Limits(warning, /*abort=*/seconds(5)));
    for (const int rank : {0, 2}) tree.Submit(rank, Allreduce("x"));
    tree.Advance(milliseconds(4999));
    EXPECT_OK(tree.outcome(0).failure);
    tree.Advance(seconds(1));
    for (int rank = 0; rank < 4; ++rank) {
      const Status& failure = tree.outcome(rank).failure;
      EXPECT_EQ(failure.reason(), ErrorReason::kNeverSubmitted) << failure.ToString();
      EXPECT_EQ(failure.ranks(), RankSet::Of({1, 3}));
    }
  }
}

TEST(Stall, TimeoutOfAnOperationReplacesTheStallTimeout) {
  for (const Duration timeout : {seconds(1), seconds(60)}) {
    for (const int waiting : {0, 3}) {
      NegotiatorTree tree(4, Limits(seconds(10), /*abort=*/seconds(5)));
      Request request = Allreduce("x");
      request.timeout = timeout;
      tree.Submit(waiting, request);
      tree.Advance(timeout - milliseconds(1));
      EXPECT_OK(tree.outcome(waiting).failure);
      tree.Advance(milliseconds(2));
      EXPECT_EQ(tree.outcome(waiting).failure.reason(), ErrorReason::kNeverSubmitted);
    }
  }
}

TEST(Stall, ShortTimeoutAppliesBehindAnOlderOperation) {
  NegotiatorTree tree(2, Limits());
  Request request = Allreduce("new");
  request.timeout = seconds(1);
  tree.Submit(1, Allreduce("old"));
  tree.Submit(1, request);
  tree.Advance(milliseconds(1001));
  EXPECT_EQ(tree.outcome(1).failure.ranks(), RankSet::Of(0));
}

Request NumberedCall(int number) {
  return Allreduce(std::string(kCallNamePrefix) + std::to_string(number) + ">");
}

TEST(Stall, TimerOfACallStartsWhenThePreviousCallIsAgreed) {
  for (const int ahead : {0, 1}) {
    for (const Duration step : {seconds(4), seconds(20)}) {
      NegotiatorTree tree(2, Limits(seconds(10), /*abort=*/seconds(30)));
      for (int call = 0; call <= 10; ++call) tree.Submit(ahead, NumberedCall(call));
      for (int call = 0; call < 10; ++call) {
        tree.Advance(step);
        tree.Submit(1 - ahead, NumberedCall(call));
        tree.Settle();
      }
      EXPECT_EQ(tree.outcome(ahead).executed.size(), 10u);
      EXPECT_EQ(tree.outcome(ahead).stalled.empty(), step < seconds(10));
      tree.Advance(seconds(29));
      EXPECT_EQ(tree.outcome(ahead).failure, Status::Ok());
      tree.Advance(seconds(2));
      EXPECT_EQ(tree.outcome(ahead).failure.ranks(), RankSet::Of(1 - ahead));
    }
  }
}

TEST(Stall, RestartedTimerPostponesTheAbortUnlessAnotherRankWaits) {
  for (const int restarts : {0, 1}) {
    for (const bool other_waits : {false, true}) {
      NegotiatorTree tree(3, Limits(seconds(10), /*abort=*/seconds(30)));
      tree.Submit(restarts, NumberedCall(1));
      if (other_waits) tree.Submit(1 - restarts, NumberedCall(1));
      tree.Advance(seconds(20));  // the root has opened the case
      tree[restarts].RestartCallTimers([&](TimePoint) { return tree.now(); });
      tree.Advance(seconds(29));
      EXPECT_EQ(tree.outcome(restarts).failure.ok(), !other_waits);
      tree.Advance(seconds(2));
      EXPECT_TRUE(tree.outcome(restarts).failure.ranks().Contains(2));
    }
  }
}

TEST(Stall, AgreedCallsDoNotExtendTheTimeoutOfANamedTensor) {
  NegotiatorTree tree(2, Limits(seconds(10), /*abort=*/seconds(30)));
  tree.Submit(1, Allreduce("x"));
  for (int call = 0; call < 8; ++call) {
    tree.SubmitEverywhere(NumberedCall(call));
    tree.Advance(seconds(4));
  }
  EXPECT_EQ(tree.outcome(1).failure.ranks(), RankSet::Of(0));
}

TEST(Stall, RootProbesOncePerStalledName) {
  NegotiatorTree tree(15, Limits());
  for (int rank = 0; rank < 14; ++rank) tree.Submit(rank, Allreduce("x"));
  tree.Settle();
  for (int rank = 0; rank < 15; ++rank) tree.outcome(rank).messages_sent = 0;
  tree.Advance(seconds(11));
  // A rank sends a probe and a summary to each child, and merged reports and a probe reply to its
  // parent.
  EXPECT_EQ(tree.outcome(0).messages_sent, 4);
  for (int rank = 1; rank < 7; ++rank) EXPECT_LE(tree.outcome(rank).messages_sent, 4 + 4 + 2);
}

TEST(Stall, RootIsReportedAsMissing) {
  NegotiatorTree tree(3, Limits());
  tree.Submit(1, Allreduce("x"));
  tree.Submit(2, Allreduce("x"));
  tree.Advance(seconds(11));
  ASSERT_EQ(tree.outcome(0).stalled.size(), 1u);
  EXPECT_EQ(tree.outcome(0).stalled[0].missing, RankSet::Of(0));
  EXPECT_EQ(tree.outcome(0).stalled[0].submitted, RankSet::Of({1, 2}));
}

TEST(Stall, OperationReadyWithinTheGracePeriodIsNotReported) {
  NegotiatorTree tree(3, Limits());
  tree.Submit(1, Allreduce("x"));
  tree.Advance(seconds(10) + milliseconds(100));
  tree.Submit(0, Allreduce("x"));
  tree.Submit(2, Allreduce("x"));
  tree.Settle();
  tree.Advance(seconds(20));
  for (int rank = 0; rank < 3; ++rank) EXPECT_TRUE(tree.outcome(rank).stalled.empty());
  EXPECT_EQ(tree.outcome(0).executed.size(), 1u);
}

// A stall report that arrives after its operation was agreed must not count against the next
// operation with the same name.
TEST(Stall, StaleReportCausesNoWarning) {
  NegotiatorTree tree(2, Limits());
  tree.Submit(1, Allreduce("x"));
  tree.Settle();
  tree[1].Tick(tree.now() + seconds(10));
  NegotiatorActions late;
  tree[1].Take(late);
  ASSERT_EQ(late.send.size(), 1u);
  tree.Submit(0, Allreduce("x"));
  tree.Settle();
  tree.Submit(1, Allreduce("x"));  // a new operation with the same name
  tree.Settle();
  tree[0].Receive(1, late.send[0].message, tree.now());
  tree.Advance(seconds(5));
  EXPECT_TRUE(tree.outcome(0).stalled.empty());
  tree.Advance(seconds(6));  // the new operation exceeds the warning time
  ASSERT_EQ(tree.outcome(0).stalled.size(), 1u);
  EXPECT_EQ(tree.outcome(0).stalled[0].missing, RankSet::Of(0));
}

TEST(Stall, AllRanksFailWithTheCauseAfterTheAbortTimeout) {
  NegotiatorTree tree(3, Limits());
  tree.Submit(0, Allreduce("x"));
  tree.Submit(1, Allreduce("x"));
  tree.Advance(seconds(299));
  for (int rank = 0; rank < 3; ++rank) EXPECT_OK(tree.outcome(rank).failure);
  tree.Advance(seconds(2));
  for (int rank = 0; rank < 3; ++rank) {
    EXPECT_EQ(tree.outcome(rank).failure.code(), StatusCode::kStalled);
    EXPECT_EQ(tree.outcome(rank).failure.message(),
              "rank 2 never submitted allreduce 'x', for which ranks 0-1 have waited 300 s. Let "
              "every rank submit the same operations; if a rank may be this late, increase "
              "HORA_STALL_ABORT_SECONDS.");
    EXPECT_EQ(tree[rank].NextDeadline(), TimePoint::max());
  }
}

TEST(Stall, AbortAccountsForRanksThatSubmittedAfterTheWarning) {
  NegotiatorTree tree(5, Limits(seconds(1), seconds(20)));
  tree.Submit(0, Allreduce("x"));
  tree.Advance(seconds(5));
  EXPECT_EQ(tree.outcome(4).stalled.at(0).missing, RankSet::Of({1, 2, 3, 4}));
  for (const int rank : {1, 2, 3}) tree.Submit(rank, Allreduce("x"));
  tree.Advance(seconds(20));
  EXPECT_EQ(tree.outcome(4).failure.message().substr(0, 64),
            "rank 4 never submitted allreduce 'x', for which ranks 0-3 have w");
}

TEST(Stall, RankWarnsOnceIfTheRootIsUnresponsive) {
  NegotiatorTree tree(2, Limits());
  NegotiatorActions actions;
  const TimePoint start;
  tree[1].Submit(Allreduce("x"), start);
  tree[1].Tick(start + seconds(10));
  EXPECT_EQ(tree[1].NextDeadline(), start + seconds(11));
  tree[1].Tick(start + seconds(11));
  tree[1].Tick(start + seconds(30));
  tree[1].Take(actions);
  ASSERT_EQ(actions.stalled.size(), 1u) << "once is enough";
  EXPECT_EQ(actions.stalled[0].missing, RankSet::Of(0));
  EXPECT_EQ(actions.stalled[0].submitted, RankSet::Of(1));
  EXPECT_EQ(actions.stalled[0].waited_ms, 11'000u);
}

TEST(Stall, RankAbortsIfTheRootIsUnresponsive) {
  NegotiatorTree tree(2, Limits());
  NegotiatorActions actions;
  const TimePoint start;
  tree[1].Submit(Allreduce("x"), start);
  tree[1].Tick(start + seconds(300));
  tree[1].Take(actions);
  EXPECT_OK(actions.failure);
  EXPECT_EQ(tree[1].NextDeadline(), start + seconds(300) + milliseconds(250));
  tree[1].Tick(start + seconds(300) + milliseconds(250));
  tree[1].Take(actions);
  EXPECT_EQ(actions.failure.code(), StatusCode::kStalled);
  EXPECT_NE(actions.failure.message().find("rank 0"), std::string::npos);
  ASSERT_EQ(actions.send.size(), 1u);
  EXPECT_TRUE(std::holds_alternative<Abort>(actions.send[0].message));
}

TEST(Stall, ErrorsUseGlobalRanksAndSummariesUseGroupRanks) {
  NegotiatorOptions options = Limits();
  options.global_ranks = RankMap({3, 5, 8});
  NegotiatorTree tree(3, options);
  tree.Submit(1, Allreduce("x"));
  tree.Advance(seconds(11));
  EXPECT_EQ(tree.outcome(2).stalled.at(0).missing, RankSet::Of({0, 2}));
  tree.Advance(seconds(300));
  EXPECT_EQ(tree.outcome(2).failure.message().substr(0, 66),
            "ranks 3, 8 never submitted allreduce 'x', for which rank 5 has wai");
}

TEST(Stall, AbortsIfTheAbortTimeoutIsBelowTheWarningTime) {
  NegotiatorTree tree(2, Limits(seconds(10), seconds(2)));
  tree.Submit(0, Allreduce("x"));
  tree.Advance(seconds(4));
  EXPECT_EQ(tree.outcome(1).failure.code(), StatusCode::kStalled);
}

TEST(Stall, InfiniteAbortTimeoutOnlyWarns) {
  NegotiatorTree tree(2, Limits(seconds(1), Duration::max()));
  tree.Submit(0, Allreduce("x"));
  tree.Advance(std::chrono::hours(1));
  EXPECT_OK(tree.outcome(0).failure);
  EXPECT_EQ(tree.outcome(1).stalled.size(), 1u);
}

}  // namespace
}  // namespace hora
