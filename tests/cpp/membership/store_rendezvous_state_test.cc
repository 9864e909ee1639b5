#include <gtest/gtest.h>

#include "hora/base/format.h"
#include "hora/membership/store/rendezvous_state.h"

namespace hora {
namespace {

const std::string kAdvice =
    ". If ranks may be this late, raise HORA_START_TIMEOUT_SECONDS (horarun --start-timeout)";

using std::chrono::seconds;

// By default, a rank's member id and client id are both the rank plus 100.
class RendezvousStateTest : public ::testing::Test {
 protected:
  using Outcome = RendezvousState::Outcome;

  std::optional<Outcome> Arrive(int rank, int size, std::uint64_t client = 0,
                                std::uint64_t member = 0) {
    return rendezvous_.Arrive(member != 0 ? member : MemberOf(rank),
                              {.rank = rank,
                               .size = size,
                               .client = client != 0 ? client : MemberOf(rank),
                               .payload = fmt::format("payload {}", rank)},
                              fmt::format("10.0.0.{}:9", rank), now_);
  }
  static std::uint64_t MemberOf(int rank) { return static_cast<std::uint64_t>(rank) + 100; }

  static RendezvousReply ReplyOf(const std::optional<Outcome>& outcome) {
    EXPECT_TRUE(outcome.has_value() && std::holds_alternative<RendezvousReply>(outcome->reply));
    return outcome ? std::get<RendezvousReply>(outcome->reply) : RendezvousReply{};
  }
  static Status ErrorOf(const std::optional<Outcome>& outcome) {
    EXPECT_TRUE(outcome.has_value() && std::holds_alternative<ErrorReply>(outcome->reply));
    return outcome ? std::get<ErrorReply>(outcome->reply).status : Status::Ok();
  }

  RendezvousState rendezvous_{1000};
  TimePoint now_ = TimePoint(seconds(100));
};

TEST_F(RendezvousStateTest, CompletesWhenAllRanksHaveArrived) {
  EXPECT_FALSE(Arrive(2, 3));
  EXPECT_FALSE(Arrive(0, 3));
  const auto outcome = Arrive(1, 3);
  EXPECT_EQ(ReplyOf(outcome), (RendezvousReply{1001, {"payload 0", "payload 1", "payload 2"}}));
  EXPECT_EQ(outcome->members, (std::vector<std::uint64_t>{100, 101, 102}));
}

TEST_F(RendezvousStateTest, GenerationsGrowAndSizesMayChange) {
  EXPECT_EQ(ReplyOf(Arrive(0, 1)).generation, 1001u);
  EXPECT_FALSE(Arrive(0, 2));
  EXPECT_EQ(ReplyOf(Arrive(1, 2)).generation, 1002u);
  EXPECT_EQ(ReplyOf(Arrive(0, 1)).generation, 1003u);
}

TEST_F(RendezvousStateTest, RankThatLeftMayArriveAgain) {
  EXPECT_FALSE(Arrive(0, 2));
  rendezvous_.Leave(MemberOf(0));
  EXPECT_FALSE(Arrive(1, 2));
  EXPECT_EQ(ReplyOf(Arrive(0, 2)).payloads.size(), 2u);
}

TEST_F(RendezvousStateTest, RetryOfTheSameClientReplacesItsMember) {
  EXPECT_FALSE(Arrive(0, 2));
  EXPECT_FALSE(Arrive(0, 2, MemberOf(0), 500));
  rendezvous_.Leave(MemberOf(0));  // the old connection is seen to close late
  EXPECT_EQ(Arrive(1, 2)->members, (std::vector<std::uint64_t>{500, 101}));
}

TEST_F(RendezvousStateTest, DuplicateRankFailsAllAndNamesBothAddresses) {
  EXPECT_FALSE(Arrive(0, 3));
  EXPECT_FALSE(Arrive(1, 3));
  const auto outcome = Arrive(1, 3, 7, 500);
  const Status status = ErrorOf(outcome);
  EXPECT_EQ(status.code(), StatusCode::kMismatch);
  EXPECT_EQ(status.message(),
            "rank 1 is claimed by two processes: one at 10.0.0.1:9 and one at 10.0.0.1:9");
  EXPECT_EQ(outcome->members, (std::vector<std::uint64_t>{500, 100, 101}));
}

TEST_F(RendezvousStateTest, SizeMismatchFailsAll) {
  EXPECT_FALSE(Arrive(0, 3));
  const Status status = ErrorOf(Arrive(1, 4));
  EXPECT_EQ(status.code(), StatusCode::kMismatch);
  EXPECT_EQ(status.message(),
            "rank 1 (10.0.0.1:9) was started for 4 ranks, rank 0 (10.0.0.0:9) for 3: start all "
            "ranks of a job with the same size");
}

TEST_F(RendezvousStateTest, RankOutOfRangeFailsAll) {
  EXPECT_FALSE(Arrive(0, 2));
  EXPECT_EQ(ErrorOf(Arrive(2, 2)).message(),
            "10.0.0.2:9 claims rank 2 of 2 ranks; expected 0 to 1");
}

TEST_F(RendezvousStateTest, LateRankGetsTheFailureOnceAndMayRetry) {
  EXPECT_FALSE(Arrive(0, 3));
  EXPECT_EQ(ErrorOf(Arrive(0, 3, 7, 500)).code(), StatusCode::kMismatch);
  EXPECT_EQ(ErrorOf(Arrive(1, 3)).code(), StatusCode::kMismatch);
  // Rank 1 has been notified and retries, which clears the failure for all ranks.
  EXPECT_FALSE(Arrive(1, 3));
  EXPECT_FALSE(Arrive(2, 3));
  EXPECT_EQ(ReplyOf(Arrive(0, 3)).generation, 1001u);
}

TEST_F(RendezvousStateTest, FailureExpires) {
  EXPECT_FALSE(Arrive(0, 2));
  EXPECT_EQ(ErrorOf(Arrive(0, 2, 7, 500)).code(), StatusCode::kMismatch);
  now_ += seconds(6);
  EXPECT_FALSE(Arrive(1, 2));
}

TEST_F(RendezvousStateTest, TimeoutNamesMissingRanks) {
  EXPECT_FALSE(Arrive(0, 4));
  EXPECT_FALSE(Arrive(2, 4));
  rendezvous_.Leave(MemberOf(2));
  EXPECT_FALSE(Arrive(1, 4));
  EXPECT_FALSE(Arrive(3, 4));
  now_ += seconds(12);
  const Status first = rendezvous_.Expire(MemberOf(0), now_);
  EXPECT_EQ(first.code(), StatusCode::kTimeout);
  EXPECT_EQ(first.message(),
            "rendezvous timed out: the 4 ranks did not all join within 12 s: have 0-1, 3; missing "
            "2 (2 joined from "
            "10.0.0.2:9 and disconnected)" +
                kAdvice);
  // Rank 0 did arrive, so it is reported as timed out, not as missing.
  EXPECT_EQ(rendezvous_.Expire(MemberOf(1), now_).message(),
            "rendezvous timed out: the 4 ranks did not all join within 12 s: have 1, 3; missing 2 "
            "(2 joined from 10.0.0.2:9 and disconnected); already timed out 0" +
                kAdvice);
  EXPECT_EQ(rendezvous_.WaitingAs(1), std::nullopt);
  EXPECT_EQ(rendezvous_.WaitingAs(3), MemberOf(3));
}

TEST_F(RendezvousStateTest, TimeoutReportsRanksThatNeverArrived) {
  EXPECT_FALSE(Arrive(0, 2));
  EXPECT_TRUE(rendezvous_.Expire(MemberOf(0), now_)
                  .message()
                  .ends_with("have 0; missing 1 (never seen)" + kAdvice));
}

TEST_F(RendezvousStateTest, IncompatiblePeerFailsWaitingAndLateRanks) {
  EXPECT_FALSE(Arrive(0, 3));
  const Status incompatible(StatusCode::kInvalidArgument, "another version");
  const auto outcome = rendezvous_.FailBeforeStart(incompatible, now_);
  EXPECT_EQ(ErrorOf(outcome).message(), "another version");
  EXPECT_EQ(outcome.members, std::vector<std::uint64_t>{MemberOf(0)});
  EXPECT_TRUE(rendezvous_.FailBeforeStart(incompatible, now_)
                  .members.empty());  // another rank of that host
  now_ += seconds(1);
  EXPECT_EQ(ErrorOf(Arrive(1, 3)).message(), "another version");
  EXPECT_FALSE(Arrive(0, 3)) << "a notified rank may retry";
  EXPECT_FALSE(Arrive(1, 3));
  EXPECT_EQ(ReplyOf(Arrive(2, 3)).payloads.size(), 3u);
}

TEST_F(RendezvousStateTest, IncompatiblePeerErrorExpires) {
  EXPECT_TRUE(
      rendezvous_.FailBeforeStart(Status(StatusCode::kInvalidArgument, "x"), now_).members.empty());
  now_ += seconds(6);
  EXPECT_EQ(ReplyOf(Arrive(0, 1)).payloads.size(), 1u);
}

TEST_F(RendezvousStateTest, ReportedErrorIsRetainedLonger) {
  const Status error(StatusCode::kInvalidArgument, "no disk");
  EXPECT_TRUE(rendezvous_.ReportError(2, error, now_).members.empty());
  now_ += seconds(50);
  EXPECT_EQ(ErrorOf(Arrive(0, 3)).message(), "no disk");
  EXPECT_FALSE(Arrive(2, 3)) << "the reporting rank may retry";
  EXPECT_FALSE(Arrive(1, 3));
}

// A replayed hello must not end a running job.
TEST_F(RendezvousStateTest, IncompatiblePeerIsIgnoredAfterTheFirstRendezvous) {
  EXPECT_EQ(ReplyOf(Arrive(0, 1)).payloads.size(), 1u);
  EXPECT_FALSE(Arrive(0, 2));
  EXPECT_TRUE(
      rendezvous_.FailBeforeStart(Status(StatusCode::kInvalidArgument, "x"), now_).members.empty());
  EXPECT_EQ(ReplyOf(Arrive(1, 2)).payloads.size(), 2u);
}

TEST_F(RendezvousStateTest, ReportedErrorAfterTheFirstRendezvousFailsOnlyWaitingRanks) {
  EXPECT_EQ(ReplyOf(Arrive(0, 1)).payloads.size(), 1u);
  EXPECT_FALSE(Arrive(0, 2));
  const Status gone(StatusCode::kInvalidArgument, "rank 1 exited");
  EXPECT_EQ(rendezvous_.ReportError(1, gone, now_).members.size(), 1u);
  EXPECT_FALSE(Arrive(0, 2)) << "the rank may retry";
}

}  // namespace
}  // namespace hora
