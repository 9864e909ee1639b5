#include "hora/base/cancellation.h"

#include <gtest/gtest.h>

#include <thread>

namespace hora {
namespace {

TEST(CheckCancelled, RunsTheCheckUntilItFails) {
  const TimePoint deadline = Now() + std::chrono::hours(1);
  EXPECT_EQ(NextCancellationCheck(deadline), deadline);
  int calls = 0;
  {
    const CancellationScope scope([&calls] {
      return ++calls < 3 ? Status::Ok() : Status(StatusCode::kShutDown, "cancelled");
    });
    EXPECT_LT(NextCancellationCheck(deadline), deadline);
    EXPECT_TRUE(CheckCancelled().ok());
    std::thread([] { EXPECT_TRUE(CheckCancelled().ok()); }).join();  // has no scope
    EXPECT_TRUE(CheckCancelled().ok());
    for (int i = 0; i < 5; ++i) EXPECT_EQ(CheckCancelled().message(), "cancelled");
    EXPECT_EQ(calls, 3);
  }
  EXPECT_TRUE(CheckCancelled().ok());
}

TEST(CheckCancelled, CheckMayWaitInItsOwnScope) {
  int calls = 0;
  const CancellationScope outer([&calls] {
    EXPECT_TRUE(CheckCancelled().ok());
    const CancellationScope inner([] { return Status(StatusCode::kShutDown, "inner"); });
    EXPECT_EQ(CheckCancelled().message(), "inner");
    return ++calls < 2 ? Status::Ok() : Status(StatusCode::kShutDown, "outer");
  });
  EXPECT_TRUE(CheckCancelled().ok());
  EXPECT_EQ(CheckCancelled().message(), "outer");
}

}  // namespace
}  // namespace hora
