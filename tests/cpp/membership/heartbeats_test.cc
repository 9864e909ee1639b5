#include "hora/membership/health/heartbeats.h"

#include <gtest/gtest.h>

#include <barrier>

#include "support/two_hosts.h"

namespace hora {
namespace {

using std::chrono::milliseconds;
using std::chrono::seconds;

// The first ranks of two hosts, with a heartbeat between them.
class HeartbeatsOfTwo {
 public:
  HeartbeatsOfTwo(const RankOfTwo& self, Duration timeout, std::barrier<>& connected)
      : board(self.board), network(self.network) {
    auto channel = self.Connect(ChannelId::Kind::kHeartbeat);
    connected.arrive_and_wait();  // neither rank may exit before both are connected
    std::vector<Heartbeats::Neighbor> neighbors;
    neighbors.push_back({1 - self.rank, "remote", std::move(channel)});
    beats = std::make_unique<Heartbeats>(timeout, std::move(neighbors), board, *network);
  }

  Status AwaitAbort() const {
    return board->Await(0, {}, In(seconds(20)), [] { return false; });
  }

  std::shared_ptr<Board> board;
  std::shared_ptr<PeerNetwork> network;
  std::unique_ptr<Heartbeats> beats;
};

TEST(Heartbeats, AbortPropagatesWithItsCauseAndOrigin) {
  std::barrier<> connected(2);
  OnTwoHosts([&](const RankOfTwo& self) {
    HeartbeatsOfTwo two(self, seconds(60), connected);
    if (self.rank == 1) {
      two.board->Abort(7, Status(StatusCode::kStalled, "rank 7 sleeps"));
      two.beats->BroadcastAbort();
    }
    EXPECT_EQ(two.AwaitAbort(), Status(StatusCode::kStalled, "rank 7 sleeps"));
    EXPECT_EQ(two.board->abort_origin(), 7);
  });
}

TEST(Heartbeats, DisconnectWithoutShutdownIsAFailure) {
  std::barrier<> connected(2);
  OnTwoHosts([&](const RankOfTwo& self) {
    HeartbeatsOfTwo two(self, seconds(60), connected);
    if (self.rank == 1) return;
    const Status status = two.AwaitAbort();
    EXPECT_EQ(status.code(), StatusCode::kPeerFailed);
    EXPECT_NE(status.message().find("rank 1, the first rank of host remote, disconnected"),
              std::string::npos)
        << status.message();
  });
}

TEST(Heartbeats, DisconnectAfterShutdownIsNotAFailure) {
  std::barrier<> connected(2);
  OnTwoHosts([&](const RankOfTwo& self) {
    HeartbeatsOfTwo two(self, milliseconds(400), connected);
    two.beats->SendShutdown();
    if (self.rank == 1) return;
    const Status status = two.board->Await(0, {}, In(milliseconds(1200)), [] { return false; });
    EXPECT_EQ(status.code(), StatusCode::kTimeout) << status.ToString();
  });
}

TEST(Heartbeats, SilentNeighborTimesOut) {
  std::barrier<> connected(2);
  OnTwoHosts([&](const RankOfTwo& self) {
    if (self.rank == 1) {  // connects but never sends
      Channel channel = self.Connect(ChannelId::Kind::kHeartbeat);
      connected.arrive_and_wait();
      std::byte buffer[sizeof(HeartbeatMessage)];
      while (channel.Read(buffer)) YieldCore();
      return;
    }
    const HeartbeatsOfTwo two(self, milliseconds(400), connected);
    const Status status = two.AwaitAbort();
    EXPECT_NE(status.message().find("has been silent for"), std::string::npos) << status.message();
  });
}

}  // namespace
}  // namespace hora
