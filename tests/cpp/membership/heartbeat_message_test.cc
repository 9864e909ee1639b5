#include "hora/membership/health/heartbeat_message.h"

#include <gtest/gtest.h>

#include <string>

namespace hora {
namespace {

using Kind = HeartbeatMessage::Kind;

TEST(HeartbeatMessage, AnAbortKeepsItsCauseAndOrigin) {
  const Status cause(StatusCode::kStalled, "rank 3 waits for 'w'");
  const HeartbeatMessage word = HeartbeatMessage::Abort(3, cause);
  EXPECT_TRUE(word.Check().ok());
  EXPECT_EQ(word.cause(), cause);
  EXPECT_EQ(word.origin, 3);
}

TEST(HeartbeatMessage, CutsALongText) {
  const Status cause(StatusCode::kInternal, std::string(5000, 'x'));
  const HeartbeatMessage word = HeartbeatMessage::Abort(0, cause);
  EXPECT_TRUE(word.Check().ok());
  EXPECT_EQ(word.cause().message(), std::string(StatusRecord::kMaxTextBytes, 'x'));
}

TEST(HeartbeatMessage, BeatsAndGoodbyesNeedNothingElse) {
  EXPECT_TRUE(HeartbeatMessage{}.Check().ok());
  EXPECT_TRUE(HeartbeatMessage{.kind = Kind::kShutdown}.Check().ok());
}

TEST(HeartbeatMessage, RefusesWhatNoNeighbourSays) {
  const HeartbeatMessage good = HeartbeatMessage::Abort(0, Status(StatusCode::kInternal, "why"));
  HeartbeatMessage wrong = good;
  wrong.kind = static_cast<Kind>(4);
  EXPECT_EQ(wrong.Check().message(), "sent 4 where only a beat, an abort or a goodbye is allowed");
  wrong = good;
  wrong.error.code = 0;
  EXPECT_EQ(wrong.Check().code(), StatusCode::kInternal);
  wrong.error.code = 10;
  EXPECT_EQ(wrong.Check().message(), "sent an abort with the code 10 and 3 bytes of text");
  wrong = good;
  wrong.error.text_bytes = 513;
  EXPECT_FALSE(wrong.Check().ok());
}

}  // namespace
}  // namespace hora
