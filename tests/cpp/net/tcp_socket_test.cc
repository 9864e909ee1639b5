#include "hora/net/socket/tcp_socket.h"

#include <fcntl.h>
#include <net/if.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sched.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include <cstring>
#include <thread>

#include "gtest/gtest.h"

#include "hora/base/format.h"
#include "hora/net/socket/io.h"
#include "support/deadline.h"
#include "support/forked_child.h"
#include "support/listen_at.h"

namespace hora {
namespace {

// A loopback address unique to this process, so that no other process reuses a released port.
const SocketAddress kAnyLoopback = *SocketAddress::Parse(fmt::format(
    "127.{}.{}.{}:0", 1 + (getpid() >> 16) % 254, (getpid() >> 8) % 256, getpid() % 256));

void ExpectOptions(int fd) {
  EXPECT_TRUE((fcntl(fd, F_GETFL) & O_NONBLOCK) != 0);
  EXPECT_TRUE((fcntl(fd, F_GETFD) & FD_CLOEXEC) != 0);
  int without_delay = 0;
  socklen_t bytes = sizeof(without_delay);
  getsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &without_delay, &bytes);
  EXPECT_NE(without_delay, 0);
}

// The kernel gives up after 15 probes at this interval.
TEST(TcpSocket, RetransmitsSoonerOnlyWithAShortTimeout) {
  const auto listener = ListenAt(kAnyLoopback);
  const auto dialed = Dial(listener->address(), Now() + std::chrono::seconds(30), false);
  ASSERT_TRUE(dialed);
  const auto interval_ms = [&] {
    constexpr int kTcpRtoMaxMs = 44;
    int value = 0;
    socklen_t bytes = sizeof(value);
    getsockopt(dialed->get(), IPPROTO_TCP, kTcpRtoMaxMs, &value, &bytes);
    return value;
  };
  if (interval_ms() == 0) GTEST_SKIP() << "needs Linux 6.15";
  EXPECT_EQ(interval_ms(), 120'000);
  RetransmitWithin(dialed->get(), std::chrono::seconds(16));
  EXPECT_EQ(interval_ms(), 2000);
  RetransmitWithin(dialed->get(), Duration::max());
  EXPECT_EQ(interval_ms(), 120'000);
}

TEST(TcpSocket, ConnectsBothEndsWithTheRightOptions) {
  for (const char* const where : {"127.0.0.1:0", "[::1]:0"}) {
    auto listener = ListenAt(*SocketAddress::Parse(where));
    if (!listener && std::string_view(where).front() == '[') continue;  // a host without IPv6
    ASSERT_TRUE(listener) << listener.error().message();
    EXPECT_NE(listener->address().port(), 0);
    auto none = listener->Accept();
    ASSERT_TRUE(none);
    EXPECT_FALSE(none->valid());

    const auto dialed = Dial(listener->address(), In(kLongTimeout));
    ASSERT_TRUE(dialed) << dialed.error().message();
    ASSERT_TRUE(AwaitSocket(listener->fd(), POLLIN, In(kLongTimeout)));
    const auto accepted = listener->Accept();
    ASSERT_TRUE(accepted && accepted->valid());
    ExpectOptions(dialed->get());
    ExpectOptions(accepted->get());
    ExpectOptions(listener->fd());
    EXPECT_EQ(PeerName(dialed->get()), listener->address().ToString());
  }
  EXPECT_EQ(PeerName(-1), "?");
}

TEST(TcpSocket, NeverListensOnAWildcard) {
  for (const char* const where : {"0.0.0.0:0", "[::]:0"}) {
    const auto listener = ListenAt(*SocketAddress::Parse(where));
    ASSERT_FALSE(listener);
    EXPECT_EQ(listener.error().code(), StatusCode::kInvalidArgument);
  }
  EXPECT_FALSE(ListenAt(SocketAddress()));
}

TEST(TcpSocket, ErrorNamesTheOwnerOfAPortInUse) {
  const auto first = ListenAt(kAnyLoopback);
  ASSERT_TRUE(first);
  const auto second = ListenAt(first->address());
  ASSERT_FALSE(second);
  EXPECT_EQ(second.error().code(), StatusCode::kResource);
  EXPECT_NE(second.error().message().find(first->address().ToString()), std::string::npos);
  EXPECT_NE(second.error().message().find("process " + std::to_string(getpid())), std::string::npos)
      << second.error().message();
}

TEST(TcpSocket, ReleasedPortCanBeBoundImmediately) {
  SocketAddress address;
  {
    auto listener = ListenAt(kAnyLoopback);
    ASSERT_TRUE(listener);
    address = listener->address();
    const auto dialed = Dial(address, In(kLongTimeout));
    ASSERT_TRUE(dialed);
    ASSERT_TRUE(AwaitSocket(listener->fd(), POLLIN, In(kLongTimeout)));
    ASSERT_TRUE(listener->Accept());  // and closes it first, which leaves its end in TIME_WAIT
  }
  EXPECT_TRUE(ListenAt(address));
}

TEST(TcpSocket, DialWithoutRetryReportsConnectionRefused) {
  const SocketAddress gone = ListenAt(kAnyLoopback)->address();
  const auto refused = Dial(gone, In(std::chrono::seconds(5)), /*retry_refused=*/false);
  ASSERT_FALSE(refused);
  EXPECT_EQ(refused.error().code(), StatusCode::kPeerFailed);
  EXPECT_NE(refused.error().message().find(gone.ToString()), std::string::npos);
  EXPECT_NE(refused.error().message().find("connection refused"), std::string::npos);
}

TEST(TcpSocket, DialRetriesUntilTheListenerStarts) {
  const SocketAddress address = ListenAt(kAnyLoopback)->address();
  const TimePoint deadline = In(std::chrono::milliseconds(50));
  const auto refused = Dial(address, deadline);
  ASSERT_FALSE(refused);
  EXPECT_GE(SteadyClock::Instance().Now(), deadline);
  EXPECT_NE(refused.error().message().find("connection refused"), std::string::npos);

  Result<UniqueFd> dialed;
  std::jthread dialer([&] { dialed = Dial(address, In(std::chrono::seconds(20))); });
  const auto listener = ListenAt(address);
  dialer.join();
  ASSERT_TRUE(listener) << listener.error().message();
  EXPECT_TRUE(dialed) << dialed.error().message();
}

// Runs in a new network namespace, whose only interface is initially down.
int DialBeforeTheInterfaceIsUp() {
  constexpr int kSkipped = 2;
  if (unshare(CLONE_NEWUSER | CLONE_NEWNET) != 0 && unshare(CLONE_NEWNET) != 0) return kSkipped;
  const SocketAddress address = *SocketAddress::Parse("127.0.0.1:7");
  const auto unreachable = Dial(address, In(std::chrono::milliseconds(50)));
  if (unreachable || unreachable.error().code() != StatusCode::kTimeout) return 1;
  Result<UniqueFd> dialed;
  std::jthread dialer([&] { dialed = Dial(address, In(std::chrono::seconds(20))); });
  ifreq loopback{};
  std::strcpy(loopback.ifr_name, "lo");
  const UniqueFd control(socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0));
  ioctl(control.get(), SIOCGIFFLAGS, &loopback);
  loopback.ifr_flags |= IFF_UP;
  if (ioctl(control.get(), SIOCSIFFLAGS, &loopback) != 0) _exit(kSkipped);
  const auto listener = ListenAt(address);
  dialer.join();
  return listener && dialed ? 0 : 1;
}

TEST(TcpSocket, DialWaitsForTheInterface) {
  ForkedChild child(DialBeforeTheInterfaceIsUp);
  const int result = child.Join();
  if (result == 2) GTEST_SKIP() << "this process cannot create a network namespace";
  EXPECT_EQ(result, 0);
}

TEST(TcpSocket, ErrorsOfARoutingOutageAreRetried) {
  // The errors of the kernel's route types and filters, and those of ICMP messages.
  for (const int error : {ENETUNREACH, EHOSTUNREACH, EINVAL, EACCES, EPERM, EAGAIN, ENODEV, ENONET,
                          ENOPROTOOPT, EOPNOTSUPP, EPROTO, ECONNABORTED}) {
    EXPECT_EQ(DialError(kAnyLoopback, error).code(), StatusCode::kTimeout) << std::strerror(error);
  }
  EXPECT_EQ(DialError(kAnyLoopback, ECONNREFUSED).code(), StatusCode::kPeerFailed);
  EXPECT_EQ(DialError(kAnyLoopback, EAFNOSUPPORT).code(), StatusCode::kPeerFailed);
  EXPECT_EQ(DialError(kAnyLoopback, EMFILE).code(), StatusCode::kResource);
}

TEST(TcpSocket, DialRejectsUnsetAddressAndPortZero) {
  EXPECT_FALSE(Dial(SocketAddress(), In(std::chrono::seconds(5))));
  EXPECT_FALSE(Dial(kAnyLoopback, In(std::chrono::seconds(5))));
}

TEST(SocketIo, SingleByteCallsFailAfterCloseWithoutSigpipe) {
  int ends[2];
  ASSERT_EQ(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, ends), 0);
  const UniqueFd self(ends[0]);
  std::byte byte{7};
  EXPECT_EQ(*ReceiveSome(self.get(), std::span(&byte, 1)), 0u);
  EXPECT_FALSE(AwaitSocket(self.get(), POLLIN, In(std::chrono::milliseconds(1))));
  close(ends[1]);
  EXPECT_EQ(ReceiveSome(self.get(), std::span(&byte, 1)).error().code(), StatusCode::kPeerFailed);
  EXPECT_EQ(SendSome(self.get(), std::span<const std::byte>(&byte, 1)).error().code(),
            StatusCode::kPeerFailed);
}

}  // namespace
}  // namespace hora
