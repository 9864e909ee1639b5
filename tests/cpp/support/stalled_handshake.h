// A connection whose handshake never completes.
#pragma once

#include <gtest/gtest.h>
#include <sys/socket.h>

#include <array>

#include "hora/net/secure/handshake.h"
#include "hora/net/secure/hello.h"
#include "hora/net/socket/tcp_socket.h"
#include "support/deadline.h"

namespace hora {

// Connects and sends only a valid hello. The listener then waits for two minutes.
inline UniqueFd StallAfterHello(const SocketAddress& address, const Handshake::Options& options) {
  // The handshake writes to a socket pair, because with a real listener it could complete at once.
  int ends[2] = {-1, -1};
  EXPECT_EQ(socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0, ends), 0);
  const UniqueFd reader(ends[1]);
  Handshake handshake(UniqueFd{ends[0]}, options);
  EXPECT_EQ(handshake.Advance(), Handshake::Progress::kWantsRead);
  std::array<std::byte, kHelloBytes> hello{};
  EXPECT_EQ(recv(reader.get(), hello.data(), hello.size(), 0), std::ssize(hello));
  UniqueFd socket = Dial(address, In(kLongTimeout)).value();
  EXPECT_EQ(send(socket.get(), hello.data(), hello.size(), MSG_NOSIGNAL), std::ssize(hello));
  return socket;
}

}  // namespace hora
