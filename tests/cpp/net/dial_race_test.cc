#include "hora/net/socket/dial_race.h"

#include <poll.h>
#include <sys/socket.h>

#include <cerrno>
#include <vector>

#include "gtest/gtest.h"

#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"
#include "support/deadline.h"
#include "support/listen_at.h"
#include "support/loopback.h"

namespace hora {
namespace {

// A listener whose backlog is full, so that the kernel drops further connection requests.
struct SilentListener {
  SilentListener() {
    listen(listener.fd(), 0);
    queued = Dial(listener.address(), In(std::chrono::seconds(20))).value();
    EXPECT_TRUE(AwaitSocket(listener.fd(), POLLIN, In(std::chrono::seconds(20))));
  }
  TcpListener listener = ListenAt(Loopback()).value();
  UniqueFd queued;
};

TEST(DialRace, PrefersTheFirstAddress) {
  const auto first = ListenAt(Loopback());
  auto second = ListenAt(Loopback());
  std::vector addresses{first->address(), second->address()};
  const auto socket = DialAny(addresses, In(std::chrono::seconds(20)));
  ASSERT_TRUE(socket);
  EXPECT_EQ(PeerName(socket->get()), first->address().ToString());
  EXPECT_FALSE(second->Accept()->valid());
}

TEST(DialRace, LaterAddressWinsWhileAnEarlierOneIsPending) {
  const SilentListener silent;
  const SocketAddress refused = ListenAt(Loopback())->address();
  const auto open = ListenAt(Loopback());
  int sockets = 0;
  DialRace race({{.to = silent.listener.address()}, {.to = refused}, {.to = open->address()}},
                [&](int /*fd*/, bool is_new) { return sockets += is_new ? 1 : -1, true; });
  UniqueFd winner;
  while (!winner.valid() && !race.has_failed()) winner = race.Advance();
  EXPECT_EQ(PeerName(winner.get()), open->address().ToString());
  EXPECT_EQ(race.winner(), 2U);
  EXPECT_EQ(race.ErrorOf(1), ECONNREFUSED);
  EXPECT_EQ(sockets, 1);  // the attempt on the first address has not been given up
}

TEST(DialRace, ErrorListsEachAddressWithItsCause) {
  const SilentListener silent;
  const SocketAddress refused = ListenAt(Loopback())->address();
  std::vector addresses{refused, silent.listener.address()};
  const auto socket = DialAny(addresses, In(std::chrono::milliseconds(300)));
  ASSERT_FALSE(socket);
  const std::string& message = socket.error().message();
  EXPECT_TRUE(message.starts_with(refused.ToString() + ": connection refused")) << message;
  EXPECT_NE(message.find(silent.listener.address().ToString() + ": connection timed out"),
            std::string::npos)
      << message;
}

}  // namespace
}  // namespace hora
