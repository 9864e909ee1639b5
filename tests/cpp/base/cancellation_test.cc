#include "hora/base/cancellation.h"

#include <gtest/gtest.h>

#include <thread>

namespace hora {
namespace {

TEST(CalledAway, IsAskedUntilItIsSo) {
  const TimePoint deadline = Now() + std::chrono::hours(1);
  EXPECT_EQ(NextAsk(deadline), deadline);
  int asked = 0;
  {
    const Interruptible interruptible([&asked] {
      return ++asked < 3 ? Status::Ok() : Status(StatusCode::kShutDown, "called away");
    });
    EXPECT_LT(NextAsk(deadline), deadline);
    EXPECT_TRUE(CalledAway().ok());
    std::thread([] { EXPECT_TRUE(CalledAway().ok()); }).join();  // nobody asks for this one
    EXPECT_TRUE(CalledAway().ok());
    for (int i = 0; i < 5; ++i) EXPECT_EQ(CalledAway().message(), "called away");
    EXPECT_EQ(asked, 3);
  }
  EXPECT_TRUE(CalledAway().ok());
}

}  // namespace
}  // namespace hora
