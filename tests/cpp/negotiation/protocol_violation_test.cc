// Tests that each invalid control message causes a failure that names its sender.
#include <gtest/gtest.h>

#include <limits>

#include "hora/negotiation/negotiator.h"
#include "negotiation/negotiator_tree.h"

namespace hora {
namespace {

SubtreeRequest From(int rank, Request request) {
  return {std::move(request.name), {{.params = request.params, .ranks = RankSet::Of(rank)}}};
}

// Delivers `message` in a tree of three ranks (0 is the parent of 1 and 2). Returns the violation
// that `receiver` reports, or "" if it accepts the message.
std::string ViolationOf(int receiver, int sender, ControlMessage message) {
  NegotiatorTree tree(3);
  tree.SubmitEverywhere(Allreduce("cached"));
  tree.Settle();
  tree[receiver].Receive(sender, std::move(message), tree.now());
  tree.Settle();
  const Status& failure = tree.outcome(receiver).failure;
  if (!failure.ok()) {
    EXPECT_EQ(failure.code(), StatusCode::kInternal);
    const std::string prefix = "rank " + std::to_string(receiver) +
                               ": negotiation protocol violation by rank " +
                               std::to_string(sender) + ": ";
    EXPECT_EQ(failure.message().substr(0, prefix.size()), prefix);
    // All ranks fail with the same status.
    for (int rank = 0; rank < 3; ++rank) EXPECT_EQ(tree.outcome(rank).failure, failure);
    return failure.message().substr(prefix.size());
  }
  return "";
}

TEST(ProtocolViolation, RejectsMessageInWrongDirection) {
  EXPECT_EQ(ViolationOf(1, 2, Leave{2}), "it is not a neighbor in the control tree");
  EXPECT_EQ(ViolationOf(0, 0, Leave{0}), "it is not a neighbor in the control tree");
  EXPECT_EQ(ViolationOf(0, -1, Leave{0}), "it is not a neighbor in the control tree");
  const std::string from_child = "a child sent a message that only a parent may send";
  EXPECT_EQ(ViolationOf(0, 1, Agreement{.sequence = 2}), from_child);
  EXPECT_EQ(ViolationOf(0, 1, StallProbe{.name = "x"}), from_child);
  EXPECT_EQ(ViolationOf(0, 1, StallSummary{.name = "x"}), from_child);
  const std::string from_parent = "a parent sent a message that only a child may send";
  EXPECT_EQ(ViolationOf(1, 0, Readiness{.agreements_seen = 1}), from_parent);
  EXPECT_EQ(ViolationOf(1, 0, StallReport{.name = "x"}), from_parent);
}

TEST(ProtocolViolation, RejectsInvalidAgreements) {
  EXPECT_EQ(ViolationOf(1, 0, Agreement{.sequence = 3}), "agreement 3 follows agreement 1");
  EXPECT_EQ(ViolationOf(1, 0, Agreement{.sequence = 2, .last = {.rank = 99}}),
            "unknown rank 99 arrived last");
  EXPECT_EQ(ViolationOf(0, 1, Readiness{.agreements_seen = 1, .last = {.rank = 99}}),
            "unknown rank 99 arrived last");
  EXPECT_EQ(ViolationOf(1, 0, Agreement{.sequence = 2, .cached = SlotSet::Of(0)}),
            "it agrees on a cache slot that was not reported ready");
  EXPECT_EQ(ViolationOf(1, 0, Agreement{.sequence = 2, .cached = SlotSet::Of(100000)}),
            "it agrees on a cache slot that was not reported ready");
  EXPECT_EQ(ViolationOf(1, 0, Agreement{.sequence = 2, .responses = {{.name = "new"}}}),
            "it agrees on 'new', which was not reported ready");
  EXPECT_EQ(ViolationOf(1, 0, Agreement{.sequence = 2, .responses = {{.name = "cached"}}}),
            "it agrees on 'cached', which was not reported ready");
  EXPECT_EQ(ViolationOf(
                1, 0, Agreement{.sequence = 2, .responses = {{.name = "new", .first_dims = {1}}}}),
            "invalid first dimensions of 'new'");
}

TEST(ProtocolViolation, RejectsInvalidCacheBits) {
  EXPECT_EQ(ViolationOf(0, 1, Readiness{.agreements_seen = 2}),
            "it reports 2 agreements seen; expected 0 to 1");
  EXPECT_EQ(ViolationOf(0, 1, Readiness{.agreements_seen = 1, .cached = SlotSet::Of(1)}),
            "cache slot 1 is empty after 1 agreements");
  EXPECT_EQ(ViolationOf(0, 1, Readiness{.agreements_seen = 1, .cached = SlotSet::Of(1 << 19)}),
            "cache slot 524288 is empty after 1 agreements");
  EXPECT_EQ(ViolationOf(0, 1, Readiness{.agreements_seen = 0, .cached = SlotSet::Of(0)}),
            "cache slot 0 is empty after 0 agreements");
  EXPECT_EQ(ViolationOf(0, 1, Readiness{.agreements_seen = 1, .cached = SlotSet::Of(0)}), "");
}

TEST(ProtocolViolation, RejectsInvalidRequests) {
  const auto violation_of = [](std::vector<SubtreeRequest> requests) {
    return ViolationOf(0, 1, Readiness{.agreements_seen = 1, .requests = std::move(requests)});
  };
  EXPECT_EQ(violation_of({From(1, Allreduce("x"))}), "");
  EXPECT_EQ(violation_of({From(2, Allreduce("x"))}),
            "'x' is requested for rank 2, not once for each of rank 1");
  EXPECT_EQ(violation_of({From(1, Allreduce("x")), From(1, Allreduce("x"))}),
            "'x' is reported ready twice");
  SubtreeRequest both = From(1, Allreduce("x"));
  both.variants.push_back({.params = Allreduce("x", {9}).params, .ranks = RankSet::Of(1)});
  EXPECT_EQ(violation_of({both}), "'x' is requested for rank 1, not once for each of rank 1");
  EXPECT_EQ(violation_of({From(1, Allgather("x", 1))}), "invalid first dimensions or kind of 'x'");
}

TEST(ProtocolViolation, RejectsInvalidJoins) {
  EXPECT_EQ(ViolationOf(0, 1, Joined{2}), "join of rank 2, which is outside its subtree");
  EXPECT_EQ(ViolationOf(1, 0, Joined{0}), "a parent sent a message that only a child may send");
  Request join{.name = std::string(kJoinName), .params = {.kind = OpKind::kJoin}};
  EXPECT_EQ(ViolationOf(0, 1, Readiness{.agreements_seen = 1, .requests = {From(1, join)}}),
            "no join was announced for rank 1");
  join.name = "x";
  EXPECT_EQ(ViolationOf(0, 1, Readiness{.agreements_seen = 1, .requests = {From(1, join)}}),
            "invalid first dimensions or kind of 'x'");
  EXPECT_EQ(
      ViolationOf(1, 0,
                  Agreement{.sequence = 2, .responses = {{.name = "x", .absent = RankSet::Of(1)}}}),
      "it agrees on 'x', which was not reported ready");
  EXPECT_EQ(
      ViolationOf(1, 0,
                  Agreement{.sequence = 2, .responses = {{.name = "x", .absent = RankSet::Of(3)}}}),
      "invalid ranks of 'x'");
  const OpParams no_last_rank{.kind = OpKind::kJoin};
  EXPECT_EQ(ViolationOf(
                1, 0,
                Agreement{.sequence = 2,
                          .responses = {{.name = std::string(kJoinName), .params = no_last_rank}}}),
            "invalid ranks of 'join.noname'");
}

TEST(ProtocolViolation, RequestMayOmitOnlyJoinedRanks) {
  const auto accepts = [](bool joined, std::initializer_list<int> ranks) {
    NegotiatorTree tree(4);  // 0 → 1 → 2
    if (joined) tree[0].Receive(1, Joined{2}, tree.now());
    RequestVariant variant{.params = Allreduce("x").params};
    for (const int rank : ranks) variant.ranks.Add(rank);
    tree[0].Receive(1, Readiness{.requests = {{"x", {variant}}}}, tree.now());
    tree.Take(0);
    return tree.outcome(0).failure.ok();
  };
  EXPECT_TRUE(accepts(true, {1}));
  EXPECT_TRUE(accepts(true, {1, 2}));
  EXPECT_TRUE(accepts(false, {1, 2}));
  EXPECT_FALSE(accepts(false, {1}));
  EXPECT_FALSE(accepts(true, {2}));
  EXPECT_FALSE(accepts(true, {}));
  EXPECT_FALSE(accepts(true, {1, 3}));
}

TEST(ProtocolViolation, RejectsDuplicateJoin) {
  NegotiatorTree tree(3);
  tree[0].Receive(1, Joined{1}, tree.now());
  tree[0].Receive(1, Joined{1}, tree.now());
  tree.Take(0);
  EXPECT_NE(tree.outcome(0).failure.message().find("join of rank 1, which has already joined"),
            std::string::npos);
}

TEST(ProtocolViolation, RejectsSlotRepeatedInSecondMessage) {
  NegotiatorTree tree(2);
  tree.SubmitEverywhere(Allreduce("cached"));
  tree.Settle();
  const Readiness bit{.agreements_seen = 1, .cached = SlotSet::Of(0)};
  tree[0].Receive(1, bit, tree.now());
  tree[0].Receive(1, bit, tree.now());
  tree.Settle();
  EXPECT_NE(tree.outcome(0).failure.message().find("cache slot 0 is reported ready twice"),
            std::string::npos);
}

TEST(ProtocolViolation, RejectsRanksOutsideSendersSubtree) {
  EXPECT_EQ(ViolationOf(0, 1, Leave{2}), "shutdown of rank 2, outside its subtree");
  EXPECT_EQ(ViolationOf(1, 0, Leave{3}), "shutdown of unknown rank 3");
  EXPECT_EQ(ViolationOf(0, 1, StallReport{.name = "x", .ranks = RankSet::Of(2)}),
            "stall report for 'x' and rank 2, outside its subtree");
}

TEST(ProtocolViolation, IgnoresMessagesAfterViolation) {
  NegotiatorTree tree(2);
  tree[0].Receive(7, Leave{0}, tree.now());
  NegotiatorActions actions;
  tree[0].Take(actions);
  EXPECT_FALSE(actions.failure.ok());
  tree[0].Receive(1, Readiness{.requests = {From(1, Allreduce("x"))}}, tree.now());
  tree[0].Receive(7, Leave{0}, tree.now());
  tree[0].Take(actions);
  EXPECT_TRUE(actions.empty());
}

}  // namespace
}  // namespace hora
