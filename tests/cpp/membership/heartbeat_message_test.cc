#include "hora/membership/health/heartbeat_message.h"

#include <gtest/gtest.h>

#include <string>

namespace hora {
namespace {

using Kind = HeartbeatMessage::Kind;

TEST(HeartbeatMessage, AbortKeepsItsCauseAndOrigin) {
  const Status cause(StatusCode::kStalled, "rank 3 waits for 'w'");
  const HeartbeatMessage message = HeartbeatMessage::Abort(3, cause);
  EXPECT_TRUE(message.Check().ok());
  EXPECT_EQ(message.cause(), cause);
  EXPECT_EQ(message.origin, 3);
}

TEST(HeartbeatMessage, TruncatesALongText) {
  const Status cause(StatusCode::kInternal, std::string(5000, 'x'));
  const HeartbeatMessage message = HeartbeatMessage::Abort(0, cause);
  EXPECT_TRUE(message.Check().ok());
  EXPECT_EQ(message.cause().message(), std::string(StatusRecord::kMaxTextBytes, 'x'));
}

TEST(HeartbeatMessage, HeartbeatAndShutdownNeedNoOtherFields) {
  EXPECT_TRUE(HeartbeatMessage{}.Check().ok());
  EXPECT_TRUE(HeartbeatMessage{.kind = Kind::kShutdown}.Check().ok());
}

TEST(HeartbeatMessage, RejectsInvalidFields) {
  const HeartbeatMessage good = HeartbeatMessage::Abort(0, Status(StatusCode::kInternal, "why"));
  HeartbeatMessage wrong = good;
  wrong.kind = static_cast<Kind>(4);
  EXPECT_EQ(wrong.Check().message(), "sent a heartbeat message of invalid kind 4");
  wrong = good;
  wrong.error.code = 0;
  EXPECT_EQ(wrong.Check().code(), StatusCode::kInternal);
  wrong.error.code = 10;
  EXPECT_EQ(wrong.Check().message(), "sent an invalid abort with code 10 and 3 bytes of text");
  wrong = good;
  wrong.error.text_bytes = 513;
  EXPECT_FALSE(wrong.Check().ok());
}

}  // namespace
}  // namespace hora
