// Creates connected sockets and channels within one process.
#pragma once

#include <sys/socket.h>

#include <optional>
#include <utility>
#include <vector>

#include "gtest/gtest.h"

#include "hora/net/secure/channel.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/socket/tcp_socket.h"
#include "support/listen_at.h"
#include "support/loopback.h"
#include "support/random_bytes.h"

namespace hora {

inline std::pair<UniqueFd, UniqueFd> SocketPair() {
  int ends[2] = {-1, -1};
  EXPECT_EQ(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0, ends), 0);
  return {UniqueFd(ends[0]), UniqueFd(ends[1])};
}

inline std::pair<UniqueFd, UniqueFd> TcpPair() {
  auto listener = ListenAt(Loopback());
  auto dialed = Dial(listener->address(), In(std::chrono::seconds(10)));
  auto accepted = listener->Accept();  // on loopback, both ends connect at once
  EXPECT_TRUE(dialed && accepted && accepted->valid());
  return {std::move(*dialed), std::move(*accepted)};
}

inline JobCredentials TestJob() {
  KeyBytes key;
  for (std::size_t i = 0; i < key.size(); ++i) key[i] = static_cast<std::byte>(3 * i + 1);
  return {.job_id = "job-7", .key = JobKey(key)};
}

inline Handshake::Options DialerOptions(SecurityMode security_mode) {
  return {.role = Handshake::Role::kDialer,
          .security_mode = security_mode,
          .credentials = TestJob(),
          .self = {.rank = 3,
                   .generation = 17,
                   .channel_id = {
                       .kind = ChannelId::Kind::kData, .lane = 2, .stripe = 5, .listener = 9}}};
}

inline Handshake::Options ListenerOptions(SecurityMode security_mode) {
  Handshake::Options options = DialerOptions(security_mode);
  options.role = Handshake::Role::kListener;
  options.self = {.rank = 1, .generation = 17, .channel_id = {}};
  return options;
}

// Advances both handshakes until they finish. On one host, sent bytes are readable immediately.
inline void AdvanceBoth(Handshake& a, Handshake& b) {
  const auto ended = [](Handshake::Progress progress) {
    return progress == Handshake::Progress::kDone || progress == Handshake::Progress::kFailed;
  };
  for (int i = 0; i < 20; ++i) {
    const Handshake::Progress first = a.Advance();
    const Handshake::Progress second = b.Advance();
    if (ended(first) && ended(second)) return;
  }
}

inline std::pair<Channel, Channel> ConnectChannels(std::pair<UniqueFd, UniqueFd> sockets,
                                                   SecurityMode security_mode) {
  Handshake dialer(std::move(sockets.first), DialerOptions(security_mode));
  Handshake listener(std::move(sockets.second), ListenerOptions(security_mode));
  AdvanceBoth(dialer, listener);
  EXPECT_EQ(dialer.Advance(), Handshake::Progress::kDone) << dialer.failure().message();
  EXPECT_EQ(listener.Advance(), Handshake::Progress::kDone) << listener.failure().message();
  return {dialer.Take(), listener.Take()};
}

inline std::string SecurityModeName(const testing::TestParamInfo<SecurityMode>& tested) {
  switch (tested.param) {
    case SecurityMode::kTls:
      return "Tls";
    case SecurityMode::kChecksum:
      return "Checksum";
  }
  return "None";
}

inline const auto kAllSecurityModes = testing::Values(SecurityMode::kTls, SecurityMode::kChecksum);

}  // namespace hora
