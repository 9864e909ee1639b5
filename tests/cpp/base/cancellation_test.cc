#include "hora/base/cancellation.h"

#include <gtest/gtest.h>

#include <thread>

namespace hora {
namespace {

TEST(CheckCancelled, IsAskedUntilItIsSo) {
  const TimePoint deadline = Now() + std::chrono::hours(1);
  EXPECT_EQ(NextCancellationCheck(deadline), deadline);
  int asked = 0;
  {
    const CancellationScope interruptible([&asked] {
      return ++asked < 3 ? Status::Ok() : Status(StatusCode::kShutDown, "called away");
    });
    EXPECT_LT(NextCancellationCheck(deadline), deadline);
    EXPECT_TRUE(CheckCancelled().ok());
    std::thread([] { EXPECT_TRUE(CheckCancelled().ok()); }).join();  // nobody asks for this one
    EXPECT_TRUE(CheckCancelled().ok());
    for (int i = 0; i < 5; ++i) EXPECT_EQ(CheckCancelled().message(), "called away");
    EXPECT_EQ(asked, 3);
  }
  EXPECT_TRUE(CheckCancelled().ok());
}

}  // namespace
}  // namespace hora
