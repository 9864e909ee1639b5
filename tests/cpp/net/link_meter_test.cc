#include "hora/net/transport/link_meter.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

class LinkMeterTest : public ::testing::Test {
 protected:
  // The sender's clock is ahead by an arbitrary time, and its timestamps wrap around at once.
  void Receive(std::int64_t sent_us, std::int64_t arrived_us, std::int64_t complete_us) {
    const auto at = [](std::int64_t us) { return TimePoint(std::chrono::microseconds(us)); };
    const std::uint32_t timestamp = LinkMeter::Timestamp(at(sent_us + UINT32_MAX - 500));
    meter_.AddBytes(1000, meter_.AddMessage(timestamp, at(arrived_us)), at(complete_us));
  }
  double busy_ms() const {
    return std::chrono::duration<double, std::milli>(meter_.totals().busy).count();
  }

  LinkMeter meter_{/*peer=*/1};
};

TEST_F(LinkMeterTest, IgnoresLatencyAndPausesOfTheSender) {
  Receive(0, 20'000, 21'000);
  Receive(900'000, 920'000, 921'000);
  EXPECT_NEAR(busy_ms(), 2, 0.01);
  EXPECT_EQ(meter_.totals().bytes, 2000u);
  EXPECT_EQ(meter_.totals().messages, 2u);
}

TEST_F(LinkMeterTest, CountsTheTimeInQueuesOnce) {
  Receive(0, 100, 100);
  Receive(1000, 11'100, 11'100);
  Receive(1000, 21'100, 21'100);
  EXPECT_NEAR(busy_ms(), 20, 0.01);
}

TEST_F(LinkMeterTest, FollowsADriftingClock) {
  for (std::int64_t second = 0; second < 10'000; ++second) {
    Receive(second * 1'000'000, second * 1'000'100, second * 1'000'100);
  }
  EXPECT_EQ(busy_ms(), 0);
}

}  // namespace
}  // namespace hora
