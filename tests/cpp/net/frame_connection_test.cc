// tcp_transport_test.cc covers the frames and the repair of a connection.
#include "hora/net/transport/frame_connection.h"

#include <gtest/gtest.h>
#include <poll.h>

#include "net/connection.h"

namespace hora {
namespace frame_connection_test {

class FrameConnectionTest : public testing::TestWithParam<SecurityMode> {};

TEST_P(FrameConnectionTest, ReadErrorNamesAResetWhicheverCallReceivesIt) {
  for (const bool writes_first : {false, true}) {
    auto [own, other] = ConnectChannels(TcpPair(), GetParam());
    pollfd reset{.fd = own.fd(), .events = 0, .revents = 0};
    BlockPool pool;
    FrameConnection connection(pool);
    connection.Attach(std::move(own), /*resumes=*/false);
    Channel(std::move(other)).ResetOnClose();
    ASSERT_EQ(poll(&reset, 1, 60'000), 1);

    if (writes_first) connection.Append({.kind = TransportFrame::Kind::kHeartbeat});
    ASSERT_TRUE(connection.can_transfer());
    connection.BeginTransfer();
    connection.Transfer();
    connection.EndTransfer();
    EXPECT_EQ(connection.read_error().reason(), ErrorReason::kConnectionReset)
        << connection.read_error().message();
    EXPECT_TRUE(connection.is_reset());
  }
}

INSTANTIATE_TEST_SUITE_P(AllModes, FrameConnectionTest, kAllSecurityModes, SecurityModeName);

}  // namespace frame_connection_test
}  // namespace hora
