#include "hora/engine/bounded_shutdown.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

TEST(ShutdownWithTimeout, RetriesUntilShutdownSucceeds) {
  int calls = 0;
  const auto shut_down = [&] {
    return ++calls == 3 ? Status::Ok() : Status(StatusCode::kStalled, "");
  };
  EXPECT_TRUE(ShutdownWithTimeout(shut_down, 0, "the set"));
  EXPECT_EQ(calls, 3);
}

TEST(ShutdownWithTimeout, TimesOutAndLogsTheLeakedObject) {
  ::testing::internal::CaptureStderr();
  const auto shut_down = [] { return Status(StatusCode::kStalled, "a thread is stuck"); };
  EXPECT_FALSE(ShutdownWithTimeout(shut_down, 3, "process set 7", Duration::zero()));
  const std::string log = ::testing::internal::GetCapturedStderr();
  EXPECT_NE(log.find("process set 7 cannot be shut down"), std::string::npos) << log;
  EXPECT_NE(log.find("a thread is stuck"), std::string::npos) << log;
}

}  // namespace
}  // namespace hora
