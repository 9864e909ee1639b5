#include "hora/net/socket/port_range.h"

#include <cstdlib>
#include <set>
#include <string>
#include <vector>

#include "gtest/gtest.h"

#include "hora/base/format.h"
#include "hora/net/socket/tcp_socket.h"
#include "support/listen_at.h"

namespace hora {
namespace {

class PortRangeTest : public testing::Test {
 protected:
  void TearDown() override { unsetenv("HORA_PORT_RANGE"); }
  static void Set(const std::string& text) { setenv("HORA_PORT_RANGE", text.c_str(), 1); }
  // Other tests listen neither on these addresses nor below the ephemeral ports.
  static SocketAddress Host(int number) {
    return *SocketAddress::Parse(fmt::format("127.58.5.{}:0", number));
  }
};

TEST_F(PortRangeTest, MalformedRangeFailsEveryListener) {
  for (const char* const text : {"7", "-", "7-", "-7", "9-8", "0-8", "1-65536", "a-b", "1-2-3"}) {
    Set(text);
    const auto listener = ListenAt(Host(1));
    ASSERT_FALSE(listener) << text;
    EXPECT_EQ(listener.error().code(), StatusCode::kInvalidArgument);
    EXPECT_TRUE(listener.error().message().starts_with(fmt::format("HORA_PORT_RANGE='{}'", text)));
  }
}

TEST_F(PortRangeTest, ListenersUseEachPortOfTheRangeAndThenFail) {
  Set("21700 - 21702");
  std::vector<TcpListener> listeners;
  std::set<int> ports;
  for (int i = 0; i < 3; ++i) {
    auto listener = ListenAt(Host(1));
    ASSERT_TRUE(listener) << listener.error().message();
    ports.insert(listener->address().port());
    listeners.push_back(std::move(*listener));
  }
  EXPECT_EQ(ports, (std::set{21700, 21701, 21702}));
  const auto extra = ListenAt(Host(1));
  ASSERT_FALSE(extra);
  EXPECT_EQ(extra.error().code(), StatusCode::kResource);
  EXPECT_TRUE(extra.error().message().starts_with("no port of HORA_PORT_RANGE=21700-21702"));
}

TEST_F(PortRangeTest, PortIsSkippedIfItIsLockedOrInUseOnAnotherAddress) {
  Set("21710-21712");
  const UniqueFd lock = LockPort(21710);
  const auto other = ListenAt(Host(2).WithPort(21711));
  ASSERT_TRUE(lock.valid() && other);
  for (int i = 0; i < 20; ++i) {  // the search starts at a random port
    const auto listeners = TcpListener::OpenAll({Host(1)}, {Host(2)});
    ASSERT_TRUE(listeners) << listeners.error().message();
    ASSERT_EQ(listeners->size(), 2U);
    EXPECT_EQ(listeners->front().address(), Host(1).WithPort(21712));
    EXPECT_EQ(listeners->back().address(), Host(2).WithPort(21712));
  }
}

}  // namespace
}  // namespace hora
