#include "hora/base/cancellation.h"

#include <gtest/gtest.h>

#include <thread>

#include "support/status_assertions.h"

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
    EXPECT_OK(CheckCancelled());
    std::thread([] { EXPECT_OK(CheckCancelled()); }).join();  // has no scope
    EXPECT_OK(CheckCancelled());
    for (int i = 0; i < 5; ++i) EXPECT_EQ(CheckCancelled().message(), "cancelled");
    EXPECT_EQ(calls, 3);
  }
  EXPECT_OK(CheckCancelled());
}

TEST(CheckCancelled, CheckMayWaitInItsOwnScope) {
  int calls = 0;
  const CancellationScope outer([&calls] {
    EXPECT_OK(CheckCancelled());
    const CancellationScope inner([] { return Status(StatusCode::kShutDown, "inner"); });
    EXPECT_EQ(CheckCancelled().message(), "inner");
    return ++calls < 2 ? Status::Ok() : Status(StatusCode::kShutDown, "outer");
  });
  EXPECT_OK(CheckCancelled());
  EXPECT_EQ(CheckCancelled().message(), "outer");
}

}  // namespace
}  // namespace hora
