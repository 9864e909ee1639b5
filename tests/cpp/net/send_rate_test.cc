#include "hora/net/transport/send_rate.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

TEST(SendRate, FollowsTheRecentTransfers) {
  using std::chrono::milliseconds;
  SendRate rate;
  SendTotals totals{.acknowledged_bytes = 1000, .busy = milliseconds(1)};
  rate.Update(totals);
  EXPECT_FALSE(rate.BytesPerSecond());
  for (const std::uint64_t bytes_per_ms : {1000, 50}) {
    for (int i = 0; i < 100; ++i) {
      totals = {totals.acknowledged_bytes + 50 * bytes_per_ms, totals.busy + milliseconds(50)};
      rate.Update(totals);
    }
    EXPECT_NEAR(rate.BytesPerSecond().value() / 1e3, static_cast<double>(bytes_per_ms), 1);
  }
}

}  // namespace
}  // namespace hora
