#include "hora/net/secure/hello.h"

#include <cstring>

#include "gtest/gtest.h"

#include "net/connection.h"

namespace hora {
namespace {

NetworkHello FromListener() {
  return {.role = Handshake::Role::kListener, .job_id = "job-7", .nonce = {std::byte{1}}};
}

TEST(Hello, RoundTrips) {
  const NetworkHello local{.job_id = "job-7"};
  const auto read = CheckHello(*EncodeHello(FromListener(), TestJob().key), local, TestJob().key);
  ASSERT_TRUE(read) << read.error().message();
  EXPECT_EQ(read->version, kNetworkVersion);
  EXPECT_EQ(read->job_id, "job-7");
  EXPECT_EQ(read->nonce, FromListener().nonce);
}

// Other versions must find the magic, the version and the tag at the same offsets.
TEST(Hello, HasAStableLayout) {
  const HelloBytes bytes = *EncodeHello(FromListener(), TestJob().key);
  EXPECT_EQ(std::memcmp(bytes.data(), "horanet\0\14\0\0\0\1\1\5\0job-7\0", 22), 0);
  EXPECT_EQ(bytes[80], std::byte{1});
}

TEST(Hello, SanitizesAnUntrustedJobId) {
  NetworkHello received = FromListener();
  received.job_id = "\x1b[2J\n\xff";
  const JobKey other;
  const auto read =
      CheckHello(*EncodeHello(received, other), NetworkHello{.job_id = "job-7"}, TestJob().key);
  ASSERT_FALSE(read);
  EXPECT_NE(read.error().message().find("'?[2J?"
                                        "?'"),
            std::string::npos)
      << read.error().message();
}

TEST(PeerInfo, RoundTrips) {
  const PeerInfo sent = DialerOptions(SecurityMode::kTls).self;
  const auto read = DecodePeerInfo(EncodePeerInfo(sent));
  ASSERT_TRUE(read);
  EXPECT_EQ(read->rank, sent.rank);
  EXPECT_EQ(read->generation, sent.generation);
  EXPECT_EQ(read->channel_id, sent.channel_id);
  EXPECT_TRUE(DecodePeerInfo(EncodePeerInfo({.rank = -1})));
}

TEST(PeerInfo, RejectsInvalidRankAndChannelKind) {
  EXPECT_FALSE(DecodePeerInfo(EncodePeerInfo({.rank = -2})));
  EXPECT_FALSE(DecodePeerInfo(PeerInfoBytes{}));
  PeerInfoBytes unknown = EncodePeerInfo({.rank = 0});
  unknown[18] = std::byte{6};
  EXPECT_FALSE(DecodePeerInfo(unknown));
}

}  // namespace
}  // namespace hora
