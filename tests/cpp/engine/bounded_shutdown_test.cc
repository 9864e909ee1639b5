#include "hora/engine/bounded_shutdown.h"

#include <gtest/gtest.h>

namespace hora {
namespace {

TEST(ShutdownWithTimeout, TriesUntilTheEndSucceeds) {
  int calls = 0;
  const auto end = [&] { return ++calls == 3 ? Status::Ok() : Status(StatusCode::kStalled, ""); };
  EXPECT_TRUE(ShutdownWithTimeout(end, 0, "the set"));
  EXPECT_EQ(calls, 3);
}

TEST(ShutdownWithTimeout, GivesUpAfterItsPatienceAndSaysWhatStays) {
  ::testing::internal::CaptureStderr();
  const auto end = [] { return Status(StatusCode::kStalled, "a thread is stuck"); };
  EXPECT_FALSE(ShutdownWithTimeout(end, 3, "process set 7", Duration::zero()));
  const std::string log = ::testing::internal::GetCapturedStderr();
  EXPECT_NE(log.find("process set 7 stays"), std::string::npos) << log;
  EXPECT_NE(log.find("a thread is stuck"), std::string::npos) << log;
}

}  // namespace
}  // namespace hora
