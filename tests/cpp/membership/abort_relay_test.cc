#include "hora/membership/health/abort_relay.h"

#include <gtest/gtest.h>

#include "support/two_hosts.h"

namespace hora {
namespace {

using std::chrono::milliseconds;
using std::chrono::seconds;

std::shared_ptr<Board> BoardOfOne() {
  return Board::Create({.size = 1, .window_bytes = 4096}).value();
}

Status AwaitAbort(const Board& board, Duration timeout = seconds(20)) {
  return board.Await(0, {}, In(timeout), [] { return false; });
}

std::unique_ptr<AbortRelay> RelayTo(const std::vector<int>& peers, Transport& transport,
                                    std::shared_ptr<Board> board) {
  std::vector<AbortRelay::Neighbor> neighbors;
  for (const int peer : peers) neighbors.push_back({peer, 10 + peer, "remote"});
  return std::make_unique<AbortRelay>(transport, 1, neighbors, std::move(board), [] {});
}

TEST(AbortRelay, AbortCrossesIdleHostsWithItsCauseAndOrigin) {
  const auto transports = LoopbackTransports(3);
  const std::vector boards = {BoardOfOne(), BoardOfOne(), BoardOfOne()};
  const auto first = RelayTo({1}, *transports[0], boards[0]);
  const auto middle = RelayTo({0, 2}, *transports[1], boards[1]);
  const auto last = RelayTo({1}, *transports[2], boards[2]);
  boards[0]->Abort(7, Status(StatusCode::kStalled, "rank 7 sleeps"));
  first->BroadcastAbort();
  EXPECT_EQ(AwaitAbort(*boards[2]), Status(StatusCode::kStalled, "rank 7 sleeps"));
  EXPECT_EQ(boards[2]->abort_origin(), 7);
}

TEST(AbortRelay, HeartbeatForwardsAnAbortOfTheBoard) {
  const auto transports = LoopbackTransports(2, SecurityMode::kChecksum, seconds(2));
  const std::vector boards = {BoardOfOne(), BoardOfOne()};
  const auto first = RelayTo({1}, *transports[0], boards[0]);
  const auto second = RelayTo({0}, *transports[1], boards[1]);
  first->Watch();
  boards[0]->Abort(7, Status(StatusCode::kPeerFailed, "rank 7 has died"));
  EXPECT_EQ(AwaitAbort(*boards[1]).message(), "rank 7 has died");
}

TEST(AbortRelay, UnreachableNeighborAbortsTheBoard) {
  auto transports = LoopbackTransports(2);
  transports[1].reset();
  const auto board = BoardOfOne();
  const auto relay = RelayTo({1}, *transports[0], board);
  relay->Watch();
  const Status status = AwaitAbort(*board);
  EXPECT_EQ(status.code(), StatusCode::kPeerFailed);
  EXPECT_EQ(status.ranks(), RankSet::Of(11));
  EXPECT_NE(status.message().find("rank 11, the first rank of host remote, "), std::string::npos)
      << status.message();
}

TEST(AbortRelay, NeighborThatClosesItsTransportIsNotAFailure) {
  const auto transports = LoopbackTransports(2, SecurityMode::kChecksum, milliseconds(400));
  const auto board = BoardOfOne();
  const auto relay = RelayTo({1}, *transports[0], board);
  relay->Watch();
  const auto sender = transports[0]->Open({.context = 2, .is_control = true});
  const auto receiver = transports[1]->Open({.context = 2, .is_control = true});
  receiver->Receive(0, {}, {}, 0);
  receiver->Flush();
  sender->Send(1, {}, {}, 0);
  sender->Flush();
  while (!receiver->has_completions()) YieldCore();  // the ranks are now connected
  transports[1]->Close(seconds(20));
  EXPECT_EQ(AwaitAbort(*board, milliseconds(1200)).code(), StatusCode::kTimeout);
}

}  // namespace
}  // namespace hora
