#include "hora/net/socket/congestion_control.h"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <array>
#include <string>

#include "gtest/gtest.h"

#include "hora/net/socket/tcp_socket.h"
#include "support/listen_at.h"

namespace hora {
namespace congestion_control_test {

// Returns the algorithm of a loopback connection after Update, or "" if `system` is unavailable.
std::string AlgorithmAfterUpdate(const std::string& system) {
  const auto listener = ListenAt(*SocketAddress::Parse("127.0.0.1:0"));
  const auto dialed = Dial(listener->address(), Now() + std::chrono::seconds(30), false);
  const int fd = dialed.value().get();
  const auto length = static_cast<socklen_t>(system.size());
  if (setsockopt(fd, IPPROTO_TCP, TCP_CONGESTION, system.data(), length) != 0) return "";
  if (MinRoundTrip(fd) >= std::chrono::milliseconds(2)) return "";
  CongestionControl control;
  control.Update(fd);
  control.Update(fd);
  std::array<char, 17> name{};
  socklen_t bytes = name.size() - 1;
  getsockopt(fd, IPPROTO_TCP, TCP_CONGESTION, name.data(), &bytes);
  return name.data();
}

TEST(CongestionControl, ReplacesOnlyBbrOnAShortPath) {
  const std::string cubic = AlgorithmAfterUpdate("cubic"), bbr = AlgorithmAfterUpdate("bbr");
  if (cubic.empty() || bbr.empty()) GTEST_SKIP() << "needs CUBIC, BBR and a short round trip";
  EXPECT_EQ(cubic, "cubic");
  EXPECT_EQ(bbr, "reno");
}

}  // namespace congestion_control_test
}  // namespace hora
