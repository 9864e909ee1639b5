#include <gtest/gtest.h>
#include <poll.h>

#include <array>
#include <vector>

#include "hora/net/socket/io.h"
#include "net/connection.h"

namespace hora {
namespace {

using std::chrono::milliseconds;
using std::chrono::seconds;

TEST(SocketIo, TransfersSeveralBuffersWithoutBlocking) {
  const auto [a, b] = SocketPair();
  std::array<std::byte, 8> into{};
  EXPECT_EQ(ReceiveSome(b.get(), into).value(), 0u) << "nothing is there";
  std::array first{std::byte{1}, std::byte{2}};
  std::array second{std::byte{3}};
  const std::array<iovec, 2> buffers{
      {{first.data(), first.size()}, {second.data(), second.size()}}};
  EXPECT_EQ(SendSome(a.get(), buffers).value(), 3u);
  EXPECT_EQ(ReceiveSome(b.get(), into).value(), 3u);
  EXPECT_EQ(into[2], std::byte{3});
  const std::vector<std::byte> block(1 << 20);
  while (SendSome(a.get(), block).value() != 0) {
  }
  EXPECT_FALSE(AwaitSocket(a.get(), POLLOUT, In(milliseconds(1)))) << "the socket is full";
}

TEST(SocketIo, ClosedConnectionFailsWithoutSigpipe) {
  auto [a, b] = SocketPair();
  a = UniqueFd();
  EXPECT_TRUE(AwaitSocket(b.get(), POLLIN, In(seconds(20))));
  std::array<std::byte, 8> into{};
  const auto received = ReceiveSome(b.get(), into);
  ASSERT_FALSE(received);
  EXPECT_EQ(received.error().code(), StatusCode::kPeerFailed);
  EXPECT_EQ(WithPeerName("10.0.0.1:4000", received.error()).message(),
            "10.0.0.1:4000: connection closed by peer");
  const auto sent = SendSome(b.get(), into);
  ASSERT_FALSE(sent);
  EXPECT_EQ(sent.error().code(), StatusCode::kPeerFailed);
}

}  // namespace
}  // namespace hora
