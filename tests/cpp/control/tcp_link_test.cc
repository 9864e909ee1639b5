#include "hora/control/tcp_link.h"

#include <gtest/gtest.h>

#include "support/two_hosts.h"

namespace hora {
namespace {

TEST(TcpLink, FramesArriveInOrderAndWakeTheReceiver) {
  OnTwoHosts([](const RankOfTwo& self) {
    Channel channel = self.Connect(ChannelId::Kind::kControl);
    Doorbell& bell = self.board->flags(0).doorbell;
    TcpLink link(std::move(channel), 1 - self.rank, self.network, [&bell] { bell.Wake(); });
    constexpr std::size_t kFrames = 300;
    if (self.rank == 1) {
      for (std::size_t i = 0; i < kFrames; ++i) {
        const std::vector<std::byte> frame(i * i, static_cast<std::byte>(i));
        ASSERT_TRUE(link.Send(frame, true).ok());
        while (!link.Flush()) YieldCore();
      }
    }
    std::vector<std::byte> frame;
    for (std::size_t i = 0; self.rank == 0 && i < kFrames; ++i) {
      while (!link.Receive(frame)) {
        ASSERT_TRUE(link.status().ok());
        link.Arm();
        bell.SleepUnless([&] { return link.NeedsAttention(); }, Sleep::kWaiting,
                         In(std::chrono::seconds(20)));
        ASSERT_TRUE(link.NeedsAttention());
      }
      ASSERT_EQ(frame, std::vector<std::byte>(i * i, static_cast<std::byte>(i)));
    }
  });
}

}  // namespace
}  // namespace hora
