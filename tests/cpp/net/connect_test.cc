#include "hora/net/connect.h"

#include <poll.h>

#include <thread>

#include "hora/net/socket/io.h"
#include "net/connection.h"

namespace hora {
namespace {

TEST(ConnectAuthenticated, RetriesAfterAHandshakeTimeout) {
  auto silent = SocketPair();
  auto answered = SocketPair();
  const TimePoint deadline = In(std::chrono::seconds(30));
  const std::jthread listener([&] {
    EXPECT_TRUE(
        Handshake::Run(std::move(answered.second), ListenerOptions(SecurityMode::kTls), deadline));
  });
  const auto dial = [&]() -> Result<UniqueFd> {
    return std::move(silent.first.valid() ? silent.first : answered.first);
  };
  const Result<Channel> channel =
      ConnectAuthenticated(dial, DialerOptions(SecurityMode::kTls), deadline);
  EXPECT_TRUE(channel) << channel.error().ToString();
}

TEST(ConnectAuthenticated, RetriesIfTheListenerHasDroppedASlowDialer) {
  auto dropped = SocketPair();
  auto answered = SocketPair();
  const TimePoint deadline = In(std::chrono::seconds(30));
  const std::jthread listener([&] {
    EXPECT_TRUE(AwaitSocket(dropped.second.get(), POLLIN, deadline));
    std::this_thread::sleep_for(std::chrono::seconds(1));  // the duration of a slow handshake
    dropped.second = UniqueFd();
    EXPECT_TRUE(
        Handshake::Run(std::move(answered.second), ListenerOptions(SecurityMode::kTls), deadline));
  });
  const auto dial = [&]() -> Result<UniqueFd> {
    return std::move(dropped.first.valid() ? dropped.first : answered.first);
  };
  const Result<Channel> channel = ConnectAuthenticated(dial, DialerOptions(SecurityMode::kTls),
                                                       deadline, /*retry_for=*/Duration::zero());
  EXPECT_TRUE(channel) << channel.error().ToString();
}

}  // namespace
}  // namespace hora
