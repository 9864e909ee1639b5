// Tests the store client against late, silent and absent servers.
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/socket.h>

#include <algorithm>
#include <functional>
#include <string>
#include <thread>

#include "hora/base/format.h"
#include "hora/membership/store/client.h"
#include "hora/membership/store/message.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"
#include "membership/store_job.h"
#include "support/listen_at.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using std::chrono::milliseconds;
using std::chrono::seconds;

// Accepts one client, `delay` after it has connected, and passes its stream to `serve`.
std::jthread ServeOne(TcpListener& listener, const std::function<void(FrameStream&)>& serve,
                      Duration delay = {}) {
  return std::jthread([&listener, serve, delay] {
    ASSERT_TRUE(AwaitSocket(listener.fd(), POLLIN, In(seconds(20))));
    std::this_thread::sleep_for(delay);
    auto socket = listener.Accept();
    ASSERT_TRUE(socket && socket->valid());
    auto channel = Handshake::Run(std::move(*socket),
                                  {.role = Handshake::Role::kListener,
                                   .security_mode = SecurityMode::kTls,
                                   .credentials = SampleCredentials(),
                                   .self = {}},
                                  In(seconds(20)));
    ASSERT_TRUE(channel) << channel.error().ToString();
    FrameStream stream(std::move(*channel), kMaxStoreRequestBytes);
    serve(stream);
  });
}

GetRequest ReceiveGet(FrameStream& stream) {
  for (;;) {
    auto message = stream.Receive();
    EXPECT_TRUE(message) << message.error().ToString();
    if (!message) return {};
    if (message->has_value()) return std::get<GetRequest>(DecodeStoreMessage(**message).value());
    EXPECT_TRUE(AwaitSocket(stream.fd(), POLLIN, In(seconds(20))));
  }
}

// The store waits for the full timeout of the request, and its reply takes a while to arrive.
TEST(StoreClient, ErrorReplyShortlyAfterTheDeadlineIsReceived) {
  auto listener = ListenAt(Loopback());
  ASSERT_TRUE(listener) << listener.error().ToString();
  const std::jthread server = ServeOne(*listener, [](FrameStream& stream) {
    const GetRequest request = ReceiveGet(stream);
    const TimePoint late = In(milliseconds(request.timeout_ms + 100));
    EXPECT_FALSE(AwaitSocket(stream.fd(), POLLIN, late)) << "the client did not wait for the reply";
    const auto reply =
        EncodeStoreMessage(ErrorReply{Status(StatusCode::kTimeout, "the key was not set")});
    EXPECT_OK(stream.Send(*reply));
  });
  const auto store = ConnectToStore(listener->address().ToString(), 0, SampleCredentials(),
                                    SecurityMode::kTls, In(seconds(20)));
  ASSERT_TRUE(store) << store.error().ToString();
  const auto value = (*store)->Get("key", In(milliseconds(50)));
  ASSERT_FALSE(value);
  EXPECT_EQ(value.error().message(), "the key was not set");
}

TEST(StoreClient, KeepsItsConnectionToAnOverloadedStore) {
  auto listener = ListenAt(Loopback());
  ASSERT_TRUE(listener) << listener.error().ToString();
  const std::jthread server = ServeOne(
      *listener, [](FrameStream&) {}, kHandshakeTimeout + milliseconds(100));
  const auto store = ConnectToStore(listener->address().ToString(), 0, SampleCredentials(),
                                    SecurityMode::kTls, In(seconds(20)));
  EXPECT_TRUE(store) << store.error().ToString();
}

// The server thread exits when the client closes the connection.
TEST(StoreClient, SilentStoreTimesOut) {
  auto listener = ListenAt(Loopback());
  ASSERT_TRUE(listener) << listener.error().ToString();
  const std::jthread server = ServeOne(*listener, [](FrameStream& stream) {
    ReceiveGet(stream);
    EXPECT_TRUE(AwaitSocket(stream.fd(), POLLIN, In(seconds(20))));
  });
  const auto store = ConnectToStore(listener->address().ToString(), 0, SampleCredentials(),
                                    SecurityMode::kTls, In(seconds(20)));
  ASSERT_TRUE(store) << store.error().ToString();
  const auto value = (*store)->Get("key", In(milliseconds(50)));
  ASSERT_FALSE(value);
  EXPECT_EQ(value.error().code(), StatusCode::kTimeout);
  EXPECT_NE(value.error().message().find("timed out waiting for a reply"), std::string::npos);
}

// Launchers may be started by hand, so the client keeps waiting, but not silently.
TEST(StoreClient, WarnsOnceWhileWaitingForTheStore) {
  const UniqueFd holder(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
  sockaddr_in name{};
  socklen_t bytes = sizeof(name);
  name.sin_family = AF_INET;
  name.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  auto* const any_port = reinterpret_cast<sockaddr*>(&name);
  ASSERT_EQ(bind(holder.get(), any_port, bytes), 0);  // reserves the port without listening
  ASSERT_EQ(getsockname(holder.get(), any_port, &bytes), 0);
  const auto address = SocketAddress::From(any_port, bytes);
  ASSERT_TRUE(address) << address.error().ToString();

  ::testing::internal::CaptureStderr();
  const auto store = ConnectToStore(address->ToString(), 3, SampleCredentials(), SecurityMode::kTls,
                                    In(milliseconds(2600)));
  const std::string output = ::testing::internal::GetCapturedStderr();
  ASSERT_FALSE(store);
  EXPECT_EQ(store.error().code(), StatusCode::kPeerFailed);
  const std::string line = fmt::format(
      "hora[rank 3] warning: rank 3 is still waiting for the job's store: {}: connection refused; ",
      address->ToString());
  EXPECT_TRUE(output.starts_with(line)) << output;
  EXPECT_NE(output.find("; times out in 1 s. Check that"), std::string::npos) << output;
  EXPECT_EQ(std::count(output.begin(), output.end(), '\n'), 1) << output;
}

}  // namespace
}  // namespace hora
