#include "hora/net/connect.h"

#include <thread>

#include "net/connection.h"

namespace hora {
namespace {

TEST(ConnectAuthenticated, RetriesAfterAHandshakeTimeout) {
  auto silent = SocketPair();
  auto answered = SocketPair();
  const TimePoint deadline = In(std::chrono::seconds(30));
  const std::jthread listener([&] {
    EXPECT_TRUE(
        Handshake::Run(std::move(answered.second), ListenerOptions(SecurityMode::kMac), deadline));
  });
  const auto dial = [&]() -> Result<UniqueFd> {
    return std::move(silent.first.valid() ? silent.first : answered.first);
  };
  const Result<Channel> channel =
      ConnectAuthenticated(dial, DialerOptions(SecurityMode::kMac), deadline);
  EXPECT_TRUE(channel) << channel.error().ToString();
}

TEST(ConnectAuthenticated, RetriesIfTheListenerHasDroppedASlowDialer) {
  auto dropped = SocketPair();
  auto answered = SocketPair();
  const TimePoint deadline = In(std::chrono::seconds(30));
  const std::jthread listener([&] {
    EXPECT_TRUE(
        Handshake::Run(std::move(answered.second), ListenerOptions(SecurityMode::kMac), deadline));
  });
  const auto dial = [&]() -> Result<UniqueFd> {
    if (!dropped.first.valid()) return std::move(answered.first);
    std::this_thread::sleep_for(std::chrono::seconds(1));  // the dialer's host is overloaded
    dropped.second = UniqueFd();
    return std::move(dropped.first);
  };
  const Result<Channel> channel = ConnectAuthenticated(dial, DialerOptions(SecurityMode::kMac),
                                                       deadline, /*retry_for=*/Duration::zero());
  EXPECT_TRUE(channel) << channel.error().ToString();
}

}  // namespace
}  // namespace hora
