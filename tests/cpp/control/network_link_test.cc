#include "hora/control/network_link.h"

#include <gtest/gtest.h>

#include "support/status_assertions.h"
#include "support/two_hosts.h"

namespace hora {
namespace {

TEST(NetworkLink, FramesArriveInOrderAndWakeTheReceiver) {
  OnTwoHosts([](const RankOfTwo& self) {
    Doorbell& bell = self.bell();
    NetworkLink link(*self.transport, self.WakingEndpoint(), 1 - self.rank, 1 - self.rank);
    constexpr std::size_t kFrames = 300;
    if (self.rank == 1) {
      for (std::size_t i = 0; i < kFrames; ++i) {
        const std::vector<std::byte> frame(i * i, static_cast<std::byte>(i));
        ASSERT_OK(link.Send(frame, true));
        while (!link.IsDrained()) YieldCore();
      }
    }
    std::vector<std::byte> frame;
    for (std::size_t i = 0; self.rank == 0 && i < kFrames; ++i) {
      while (!link.Receive(frame)) {
        ASSERT_OK(link.status());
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
