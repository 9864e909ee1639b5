#include "hora/parameter_server/message.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <array>

namespace hora {
namespace {

constexpr std::array kNumbers{1.5f, -2.0f, 3.0f};

std::vector<ServerMessage> Samples() {
  const UpdateRule rule{.kind = UpdateRule::Kind::kAdam, .lr = 0.1, .beta1 = 0.9, .beta2 = 0.99};
  const JoinMessage join{.group = 9, .worker = 1, .workers = 2, .staleness = 3, .timeout_ms = 4};
  return {join,
          PushMessage{.key = 7, .step = 8, .weight = 2, .rule = rule, .data = kNumbers},
          ShardMessage{.key = 7, .updates = 5, .slowest = 6, .moments = 2, .data = kNumbers},
          ReadMessage{.key = 7},
          PauseMessage{},
          MissingMessage{.key = 7},
          ErrorMessage{.code = 2, .text = "no"},
          SavedMessage{
              .group = join, .updated = 1, .clocks = {3, 4}, .shard = {.key = 7, .data = kNumbers}},
          ResumeMessage{},
          EditMessage{.key = 7, .revision = 2, .before = kNumbers, .after = kNumbers}};
}

std::span<const std::byte> BodyOf(const Frame& frame) {
  return std::span(*frame).subspan(kFrameLengthBytes);
}

TEST(ServerMessage, RoundTrips) {
  const std::vector<ServerMessage> samples = Samples();
  for (std::size_t kind = 0; kind < samples.size(); ++kind) {
    ASSERT_EQ(samples[kind].index(), kind);  // one of each
    const Frame frame = EncodeServerMessage(samples[kind]);
    const auto decoded = DecodeServerMessage(BodyOf(frame));
    ASSERT_TRUE(decoded) << decoded.error().ToString();
    EXPECT_EQ(*EncodeServerMessage(*decoded), *frame);
  }
  const Frame frame = EncodeServerMessage(samples[1]);
  const auto push = std::get<PushMessage>(*DecodeServerMessage(BodyOf(frame)));
  EXPECT_EQ(push.step, 8u);
  EXPECT_EQ(push.rule.beta2, 0.99);
  EXPECT_TRUE(std::ranges::equal(push.data, kNumbers));
}

TEST(ServerMessage, RejectsTruncatedAndOverlongMessages) {
  for (const ServerMessage& sample : Samples()) {
    std::vector<std::byte> bytes = *EncodeServerMessage(sample);
    bytes.push_back({});
    const std::span<const std::byte> all = std::span(bytes).subspan(kFrameLengthBytes);
    for (std::size_t length = 0; length <= all.size(); ++length) {
      EXPECT_EQ(DecodeServerMessage(all.first(length)).has_value(), length + 1 == all.size());
    }
  }
}

TEST(ServerMessage, RejectsInvalidFields) {
  const std::vector<ServerMessage> invalid{
      JoinMessage{.worker = 2, .workers = 2},
      PushMessage{.weight = -1},
      PushMessage{.weight = std::numeric_limits<double>::quiet_NaN()},
      PushMessage{.rule = {.kind = static_cast<UpdateRule::Kind>(9)}},
      PushMessage{.codec = kCodecCount},
      PushMessage{.codec = 6, .share = 2},
      PushMessage{.encoded = "x"},
      ShardMessage{.moments = 1, .data = kNumbers},
      ShardMessage{.moments = 3},
      EditMessage{.before = kNumbers, .after = {}},
      SavedMessage{.group = {.workers = 2}, .clocks = {1}}};
  for (const ServerMessage& message : invalid) {
    EXPECT_FALSE(DecodeServerMessage(BodyOf(EncodeServerMessage(message)))) << message.index();
  }
}

}  // namespace
}  // namespace hora
