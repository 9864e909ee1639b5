#include "hora/membership/health/liveness.h"

#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <memory>
#include <string>
#include <vector>

#include "gtest/gtest.h"

#include "hora/base/format.h"
#include "membership/local_endpoint.h"
#include "support/awaiting.h"
#include "support/deadline.h"
#include "support/forked_child.h"

namespace hora {
namespace {

using std::chrono::seconds;

constexpr WaitPolicy kSleepAtOnce{.spins = 0, .yield_for = Duration::zero()};

// Blocks until the board is aborted, or returns kTimeout.
Status AwaitAbort(const Board& board, int self, Duration timeout = seconds(20)) {
  return board.Await(self, kSleepAtOnce, In(timeout), [] { return false; });
}

// The body of a rank's process: forms the group, starts Liveness, signals `ready` and runs `then`.
template <class Then>
int RunRank(const LocalEndpoint& endpoint, int rank, const Signal& ready, Then&& then) {
  Result<HostGroup> group = FormHostGroup(endpoint.OptionsOf(rank));
  if (!group) return 100;
  Liveness liveness(rank, std::move(group->peers), group->board);
  ready.Give();
  return then(*group->board, liveness);
}

int SeesDeathOf(const Board& board, int self, int origin) {
  const Status status = AwaitAbort(board, self);
  const std::string start = fmt::format("rank {} (pid ", origin);
  if (status.code() != StatusCode::kPeerFailed || board.abort_origin() != origin) return 1;
  return status.message().starts_with(start) ? 0 : 2;
}

int Sleeps(const Board& board, Liveness&) { return AwaitAbort(board, 1, seconds(60)).ok() ? 1 : 3; }

class LivenessTest : public ::testing::Test {
 protected:
  LocalEndpoint endpoint_{3};
  Signal ready_;
};

TEST_F(LivenessTest, DeathIsDetectedByAllRanks) {
  ForkedChild victim([&] { return RunRank(endpoint_, 1, ready_, Sleeps); });
  ForkedChild witness([&] {
    return RunRank(endpoint_, 2, ready_,
                   [](const Board& board, Liveness&) { return SeesDeathOf(board, 2, 1); });
  });
  Result<HostGroup> group = FormHostGroup(endpoint_.OptionsOf(0));
  ASSERT_TRUE(group) << group.error().ToString();
  Liveness liveness(0, group->peers, group->board);
  ready_.Take();
  ready_.Take();
  victim.Kill();
  const Status status = AwaitAbort(*group->board, 0);
  EXPECT_EQ(status.code(), StatusCode::kPeerFailed);
  EXPECT_EQ(status.reason(), ErrorReason::kPeerExited);
  EXPECT_EQ(group->board->abort_origin(), 1);
  EXPECT_TRUE(status.message().starts_with(fmt::format(
      "rank 1 (pid {}) died: its connection closed without a shutdown message", victim.pid())))
      << status.message();
  EXPECT_EQ(witness.Join(), 0);
  EXPECT_EQ(victim.Join(), -SIGKILL);
}

TEST_F(LivenessTest, TheDeathOfRankZeroIsSeenByAllOthers) {
  ForkedChild root([&] { return RunRank(endpoint_, 0, ready_, Sleeps); });
  const auto sees_it = [](const Board& board, Liveness& liveness) {
    liveness.SendShutdown();  // the peer is dead, which must not raise SIGPIPE
    return SeesDeathOf(board, 1, 0);
  };
  ForkedChild first([&] { return RunRank(endpoint_, 1, ready_, sees_it); });
  ForkedChild second([&] { return RunRank(endpoint_, 2, ready_, sees_it); });
  for (int i = 0; i < 3; ++i) ready_.Take();
  root.Kill();
  EXPECT_EQ(first.Join(), 0);
  EXPECT_EQ(second.Join(), 0);
}

TEST_F(LivenessTest, ShutdownIsNotADeath) {
  const auto leaves = [](const Board&, Liveness& liveness) {
    liveness.SendShutdown();
    return 0;
  };
  ForkedChild first([&] { return RunRank(endpoint_, 1, ready_, leaves); });
  ForkedChild second([&] { return RunRank(endpoint_, 2, ready_, leaves); });
  Result<HostGroup> group = FormHostGroup(endpoint_.OptionsOf(0));
  ASSERT_TRUE(group) << group.error().ToString();
  EXPECT_EQ(first.Join(), 0);
  EXPECT_EQ(second.Join(), 0);
  {
    // The shutdown message and end of file are already queued when the thread starts.
    Liveness liveness(0, group->peers, group->board);
    EXPECT_EQ(AwaitAbort(*group->board, 0, std::chrono::milliseconds(50)).code(),
              StatusCode::kTimeout);
  }
  EXPECT_FALSE(group->board->aborted());
}

// A board and the socket pair that connects rank 0 and rank 1.
struct Pair {
  Pair() { EXPECT_EQ(socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0, ends), 0); }
  std::shared_ptr<Board> board = *Board::Create({.size = 2, .window_bytes = 4096});
  int ends[2] = {-1, -1};
};

TEST(Liveness, UnexpectedByteAbortsTheBoard) {
  Pair pair;
  Liveness liveness(0, {{.rank = 1, .pid = 4242, .fd = pair.ends[0]}}, pair.board);
  ASSERT_EQ(write(pair.ends[1], "\x7f", 1), 1);
  const Status status = AwaitAbort(*pair.board, 0);
  EXPECT_EQ(status,
            Status(StatusCode::kInternal,
                   "rank 1 (pid 4242) sent byte 0x7f where only a shutdown message is allowed"));
  close(pair.ends[1]);
}

TEST(Liveness, FirstAbortCauseIsKept) {
  Pair pair;
  const Status first(StatusCode::kStalled, "op 'w' never came");
  pair.board->Abort(1, first);
  {
    Liveness liveness(0, {{.rank = 1, .pid = 4242, .fd = pair.ends[0]}}, pair.board);
    close(pair.ends[1]);
  }
  EXPECT_EQ(pair.board->abort_status(), first);
}

// A thread that is not woken sleeps for a second, so the repetitions would take minutes.
TEST(Liveness, DestructorWakesTheThread) {
  const TimePoint deadline = In(kLongTimeout);
  for (int i = 0; i < 200; ++i) {
    Pair pair;
    const UniqueFd other_end(pair.ends[1]);
    const Liveness liveness(0, {{.rank = 1, .pid = 4242, .fd = pair.ends[0]}}, pair.board);
    ASSERT_TRUE(Eventually([&] { return pair.board->presence(0).state == RankState::kAlive; }));
    ASSERT_LT(Now(), deadline) << "the destructor did not wake the thread";
  }
}

TEST(Liveness, DestructorClosesTheSocketsWithoutAnAbort) {
  Pair pair;
  { Liveness liveness(0, {{.rank = 1, .pid = 4242, .fd = pair.ends[0]}}, pair.board); }
  { Liveness without_peers(0, {}, pair.board); }
  char byte = 0;
  EXPECT_EQ(recv(pair.ends[1], &byte, 1, 0), 0) << "its end is closed";
  EXPECT_FALSE(pair.board->aborted());
  close(pair.ends[1]);
}

// The child resembles a data loader worker: it inherits the rank's descriptors and survives it.
TEST_F(LivenessTest, DeathIsDetectedAlthoughAForkedChildSurvives) {
  const Signal end;
  ForkedChild victim([&] {
    return RunRank(endpoint_, 1, ready_, [&](const Board& board, Liveness& liveness) {
      const Signal closed;
      const pid_t worker = fork();
      if (worker == 0) {
        alarm(60);  // also ends when the test fails
        liveness.CloseInForkedChild();
        closed.Give();
        end.Take();
        _exit(0);
      }
      closed.Take();
      ready_.Give();
      return Sleeps(board, liveness);
    });
  });
  ForkedChild witness([&] {
    return RunRank(endpoint_, 2, ready_,
                   [](const Board& board, Liveness&) { return SeesDeathOf(board, 2, 1); });
  });
  Result<HostGroup> group = FormHostGroup(endpoint_.OptionsOf(0));
  ASSERT_TRUE(group) << group.error().ToString();
  Liveness liveness(0, group->peers, group->board);
  for (int i = 0; i < 3; ++i) ready_.Take();
  victim.Kill();
  EXPECT_EQ(SeesDeathOf(*group->board, 0, 1), 0);
  EXPECT_EQ(witness.Join(), 0);
  end.Give();
}

}  // namespace
}  // namespace hora
