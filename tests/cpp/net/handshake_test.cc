#include "hora/net/secure/handshake.h"

#include <poll.h>
#include <sys/resource.h>

#include <array>
#include <functional>
#include <string>
#include <string_view>
#include <thread>

#include "gtest/gtest.h"

#include "hora/net/acceptor.h"
#include "hora/net/secure/hello.h"
#include "hora/net/socket/io.h"
#include "net/connection.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using Progress = Handshake::Progress;
using Bytes = std::vector<std::byte>;

Bytes ToBytes(std::string_view text) {
  const auto bytes = std::as_bytes(std::span(text));
  return {bytes.begin(), bytes.end()};
}

Bytes ReceiveAll(int fd) {
  Bytes bytes(4096);
  const auto got = ReceiveSome(fd, std::span(bytes));
  bytes.resize(got.value_or(0));
  return bytes;
}

void SendAll(int fd, const Bytes& bytes) {
  if (!bytes.empty()) (void)SendSome(fd, std::span<const std::byte>(bytes));
}

// Two handshakes with a relay between them that records, and may modify, their messages.
struct Relayed {
  std::optional<Handshake> dialer;
  std::optional<Handshake> listener;
  Bytes from_dialer;  // everything that the dialer sent
  Bytes from_listener;

  using Change = std::function<void(Bytes&, std::size_t before)>;

  Relayed(const Handshake::Options& dials, const Handshake::Options& listens,
          const Change& change_dialer = nullptr, const Change& change_listener = nullptr) {
    auto [a, near_a] = SocketPair();
    auto [near_b, b] = SocketPair();
    dialer.emplace(std::move(a), dials);
    listener.emplace(std::move(b), listens);
    for (int i = 0; i < 12; ++i) {
      dialer->Advance();
      Relay(near_a.get(), near_b.get(), from_dialer, change_dialer);
      listener->Advance();
      Relay(near_b.get(), near_a.get(), from_listener, change_listener);
    }
    // Close the connection, so that an end that still waits fails.
    near_a = UniqueFd();
    near_b = UniqueFd();
    dialer->Advance();
    listener->Advance();
  }

  static void Relay(int from, int to, Bytes& text, const Change& change) {
    Bytes bytes = ReceiveAll(from);
    const std::size_t before = text.size();
    text.insert(text.end(), bytes.begin(), bytes.end());
    if (change) change(bytes, before);
    SendAll(to, bytes);
  }

  void ExpectRejected(StatusCode code, std::string_view text) {
    for (Handshake* const each : {&*dialer, &*listener}) {
      ASSERT_EQ(each->Advance(), Progress::kFailed);
      EXPECT_EQ(each->failure().code(), code) << each->failure().message();
      EXPECT_NE(each->failure().message().find(text), std::string::npos)
          << each->failure().message();
    }
  }
};

class HandshakeTest : public testing::TestWithParam<SecurityMode> {
 protected:
  Handshake::Options Dials() const { return DialerOptions(GetParam()); }
  Handshake::Options Listens() const { return ListenerOptions(GetParam()); }

  // Sends `bytes` to a listener, closes the connection and expects the handshake to fail.
  void ExpectListenerRejects(const Bytes& bytes) {
    auto [remote, own] = SocketPair();
    Handshake listener(std::move(own), Listens());
    EXPECT_EQ(listener.Advance(), Progress::kWantsRead);
    SendAll(remote.get(), bytes);
    listener.Advance();
    { const UniqueFd closed = std::move(remote); }
    for (int i = 0; i < 3; ++i) listener.Advance();
    EXPECT_EQ(listener.Advance(), Progress::kFailed);
    EXPECT_EQ(listener.failure().code(), StatusCode::kPeerFailed);
    EXPECT_FALSE(listener.is_authenticated());
  }
};
INSTANTIATE_TEST_SUITE_P(SecurityModes, HandshakeTest, kAllSecurityModes, SecurityModeName);

TEST_P(HandshakeTest, ExchangesPeerInfo) {
  auto sockets = TcpPair();
  Handshake dialer(std::move(sockets.first), Dials());
  Handshake listener(std::move(sockets.second), Listens());
  AdvanceBoth(dialer, listener);
  ASSERT_EQ(dialer.Advance(), Progress::kDone) << dialer.failure().message();
  ASSERT_EQ(listener.Advance(), Progress::kDone) << listener.failure().message();
  EXPECT_TRUE(dialer.is_authenticated() && listener.is_authenticated());
  EXPECT_EQ(listener.peer().rank, 3);
  EXPECT_EQ(listener.peer().generation, 17u);
  EXPECT_EQ(listener.peer().channel_id, Dials().self.channel_id);
  EXPECT_EQ(dialer.peer().rank, 1);
  EXPECT_EQ(dialer.peer().channel_id, Dials().self.channel_id);
  Channel a = dialer.Take();
  Channel b = listener.Take();
  EXPECT_EQ(a.security_mode(), GetParam());
}

TEST_P(HandshakeTest, RunBlocksUntilDone) {
  auto sockets = TcpPair();
  PeerInfo seen;
  Result<Channel> dialed = Fail(Status());
  {
    std::jthread dialer([&] {
      dialed =
          Handshake::Run(std::move(sockets.first), Dials(), In(std::chrono::seconds(20)), &seen);
    });
    EXPECT_TRUE(Handshake::Run(std::move(sockets.second), Listens(), In(std::chrono::seconds(20))));
  }
  ASSERT_TRUE(dialed) << dialed.error().message();
  EXPECT_EQ(seen.rank, 1);
}

// The transport repairs a connection whose socket has ended, but takes close_notify for an exit.
TEST_P(HandshakeTest, DialerThatGivesUpAfterTheListenerIsDoneOnlyEndsTheSocket) {
  auto [a, b] = SocketPair();
  Handshake listener(std::move(b), Listens());
  {
    Handshake dialer(std::move(a), Dials());
    do {
      ASSERT_EQ(dialer.Advance(), Progress::kWantsRead);
      ASSERT_OK(listener.failure());
    } while (listener.Advance() != Progress::kDone);
  }
  Channel channel = listener.Take();
  std::array<std::byte, 1> into{};
  EXPECT_FALSE(channel.Read(into));
  EXPECT_TRUE(channel.HasEnded());
}

TEST_P(HandshakeTest, RejectsWrongKey) {
  Handshake::Options other = Dials();
  KeyBytes key;
  std::copy_n(other.credentials.key.bytes().begin(), key.size(), key.begin());
  key[31] ^= std::byte{1};
  other.credentials.key = JobKey(key);
  Relayed(other, Listens()).ExpectRejected(StatusCode::kPeerFailed, "does not have its key");
}

TEST_P(HandshakeTest, RejectsWrongJob) {
  Handshake::Options other = Dials();
  other.credentials.job_id = "job-8";
  Relayed(other, Listens()).ExpectRejected(StatusCode::kPeerFailed, "job-8");
}

TEST_P(HandshakeTest, SecurityModeMismatchNamesBothModesAndTheVariable) {
  const SecurityMode other =
      GetParam() == SecurityMode::kTls ? SecurityMode::kChecksum : SecurityMode::kTls;
  Relayed relayed(DialerOptions(other), Listens());
  relayed.ExpectRejected(StatusCode::kInvalidArgument, "HORA_DATA_PLANE");
  relayed.ExpectRejected(StatusCode::kInvalidArgument, ToString(other));
  relayed.ExpectRejected(StatusCode::kInvalidArgument, ToString(GetParam()));
}

TEST_P(HandshakeTest, VersionMismatchNamesBothVersions) {
  auto [remote, own] = SocketPair();
  Handshake listener(std::move(own), Listens());
  NetworkHello hello{.version = 47, .security_mode = GetParam(), .job_id = "job-7"};
  const HelloBytes bytes = *EncodeHello(hello, TestJob().key);
  SendAll(remote.get(), {bytes.begin(), bytes.end()});
  ASSERT_EQ(listener.Advance(), Progress::kFailed);
  EXPECT_EQ(listener.failure().code(), StatusCode::kInvalidArgument);
  EXPECT_NE(listener.failure().message().find("version 47"), std::string::npos);
  EXPECT_NE(listener.failure().message().find("version 12;"), std::string::npos);
  // The listener replies, so that the peer sees the mismatch too.
  EXPECT_EQ(ReceiveAll(remote.get()).size(), kHelloBytes);
}

TEST_P(HandshakeTest, RejectsReflectedMessages) {
  // The dialer receives its own hello.
  auto [far, own] = SocketPair();
  Handshake dialer(std::move(own), Dials());
  dialer.Advance();
  SendAll(far.get(), ReceiveAll(far.get()));
  ASSERT_EQ(dialer.Advance(), Progress::kFailed);
  EXPECT_NE(dialer.failure().message().find("reflected"), std::string::npos);
  // The dialer receives its own proof in place of the listener's.
  Bytes text;
  Relayed relayed(
      Dials(), Listens(),
      [&text](Bytes& bytes, std::size_t before) {
        if (before >= kHelloBytes && text.empty()) text = bytes;
      },
      [&text](Bytes& bytes, std::size_t before) {
        if (before >= kHelloBytes) bytes = text;
      });
  EXPECT_EQ(relayed.dialer->Advance(), Progress::kFailed);
  EXPECT_EQ(relayed.dialer->failure().code(), StatusCode::kPeerFailed);
}

TEST_P(HandshakeTest, RejectsReplay) {
  Relayed recorded(Dials(), Listens());
  ASSERT_EQ(recorded.listener->Advance(), Progress::kDone);
  ExpectListenerRejects(recorded.from_dialer);
  // Replay the listener's messages to a dialer.
  auto [far, own] = SocketPair();
  Handshake dialer(std::move(own), Dials());
  dialer.Advance();
  SendAll(far.get(), recorded.from_listener);
  dialer.Advance();
  { const UniqueFd closed = std::move(far); }
  for (int i = 0; i < 3; ++i) dialer.Advance();
  EXPECT_EQ(dialer.Advance(), Progress::kFailed);
  EXPECT_FALSE(dialer.is_authenticated());
}

TEST_P(HandshakeTest, RejectsEveryBitFlip) {
  const Relayed whole(Dials(), Listens());
  ASSERT_EQ(whole.dialer->peer().rank, 1);
  int ignored = 0;
  for (const bool corrupts_dialer : {true, false}) {
    const std::size_t length =
        corrupts_dialer ? whole.from_dialer.size() : whole.from_listener.size();
    for (std::size_t offset = 0; offset < length; ++offset) {
      const Relayed::Change change = [offset](Bytes& bytes, std::size_t before) {
        if (offset >= before && offset - before < bytes.size()) {
          bytes[offset - before] ^= std::byte{static_cast<unsigned char>(1u << offset % 8)};
        }
      };
      Relayed relayed(Dials(), Listens(), corrupts_dialer ? change : nullptr,
                      corrupts_dialer ? nullptr : change);
      // Only the receiver must fail: the sender of the last message has already finished.
      Handshake& receiver = corrupts_dialer ? *relayed.listener : *relayed.dialer;
      if (receiver.Advance() == Progress::kFailed) continue;
      ASSERT_EQ(GetParam(), SecurityMode::kTls) << corrupts_dialer << ' ' << offset;
      ++ignored;
      EXPECT_EQ(receiver.peer().rank, corrupts_dialer ? 3 : 1);
      EXPECT_EQ(receiver.peer().generation, 17u);
    }
  }
  // TLS 1.3 ignores the two legacy version bytes in the first record of each end.
  EXPECT_LE(ignored, 4);
}

TEST_P(HandshakeTest, RejectsEveryTruncation) {
  const Relayed whole(Dials(), Listens());
  for (const bool corrupts_dialer : {true, false}) {
    const std::size_t length =
        corrupts_dialer ? whole.from_dialer.size() : whole.from_listener.size();
    for (std::size_t end = 0; end < length; ++end) {
      const Relayed::Change change = [end](Bytes& bytes, std::size_t before) {
        bytes.resize(before >= end ? 0 : std::min(bytes.size(), end - before));
      };
      Relayed relayed(Dials(), Listens(), corrupts_dialer ? change : nullptr,
                      corrupts_dialer ? nullptr : change);
      Handshake& receiver = corrupts_dialer ? *relayed.listener : *relayed.dialer;
      ASSERT_EQ(receiver.Advance(), Progress::kFailed) << corrupts_dialer << ' ' << end;
      ASSERT_EQ(receiver.failure().code(), StatusCode::kPeerFailed)
          << corrupts_dialer << ' ' << end;
    }
  }
}

TEST_P(HandshakeTest, ResetIsNotReportedAsAForeignPeer) {
  for (const bool resets : {true, false}) {
    auto [own, remote] = TcpPair();
    Handshake dialer(std::move(own), Dials());
    ASSERT_EQ(dialer.Advance(), Progress::kWantsRead);
    ASSERT_TRUE(AwaitSocket(remote.get(), POLLIN, In(std::chrono::seconds(20))));
    ReceiveAll(remote.get());  // closing a socket with unread data resets it
    if (resets) ResetOnClose(remote.get());
    remote = UniqueFd();
    ASSERT_TRUE(AwaitSocket(dialer.fd(), POLLIN, In(std::chrono::seconds(20))));
    ASSERT_EQ(dialer.Advance(), Progress::kFailed);
    const std::string message = dialer.failure().message();
    EXPECT_EQ(message.find("not a member") == std::string::npos, resets) << message;
    EXPECT_EQ(dialer.failure().reason() == ErrorReason::kConnectionReset, resets);
  }
}

TEST_P(HandshakeTest, AcceptorDoesNotReportAResetAsAForeignPeer) {
  const Acceptor::Options options{
      .credentials = TestJob(), .rank = 1, .control = GetParam(), .data = GetParam()};
  const auto acceptor = Acceptor::Open(TcpListener::OpenAll({Loopback()}, {}), options).value();
  const TimePoint deadline = In(std::chrono::seconds(20));
  UniqueFd remote = Dial(acceptor->address(), deadline).value();
  ResetOnClose(remote.get());
  remote = UniqueFd();
  while (acceptor->RejectionSummary().empty()) {
    ASSERT_TRUE(AwaitSocket(acceptor->fd(), POLLIN, deadline));
    acceptor->Poll();
  }
  const std::string summary = acceptor->RejectionSummary();
  EXPECT_NE(summary.find("connection closed before the hello"), std::string::npos) << summary;
}

TEST_P(HandshakeTest, RejectsOtherProtocolsAtTheirFirstBytes) {
  const Bytes client_hello =
      ToBytes(std::string("\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", 11));
  for (const Bytes& bytes : {ToBytes("GET / HTTP/1.1\r\nHost: a\r\n\r\n"), client_hello,
                             ToBytes("SSH-2.0-OpenSSH_9.2\r\n"), ToBytes("h0")}) {
    auto [remote, own] = SocketPair();
    Handshake listener(std::move(own), Listens());
    SendAll(remote.get(), bytes);
    // The handshake fails although the peer keeps the connection open.
    ASSERT_EQ(listener.Advance(), Progress::kFailed);
    EXPECT_NE(listener.failure().message().find("does not use hora's protocol"), std::string::npos);
    EXPECT_TRUE(ReceiveAll(remote.get()).empty()) << "the listener replied";
  }
}

TEST_P(HandshakeTest, RejectsRandomBytesWithOrWithoutAValidHello) {
  const HelloBytes hello = *EncodeHello(
      {.security_mode = GetParam(), .job_id = "job-7", .nonce = *RandomNonce()}, TestJob().key);
  for (unsigned seed = 0; seed < 200; ++seed) {
    Bytes bytes = RandomBytes(1 + seed * 7, seed);
    ExpectListenerRejects(bytes);
    bytes.insert(bytes.begin(), hello.begin(), hello.end());
    ExpectListenerRejects(bytes);
  }
}

TEST_P(HandshakeTest, DoesNotAllocateForAnAnnouncedGigabyte) {
  const HelloBytes hello = *EncodeHello(
      {.security_mode = GetParam(), .job_id = "job-7", .nonce = *RandomNonce()}, TestJob().key);
  Bytes bytes(hello.begin(), hello.end());
  const Bytes length = ToBytes(std::string("\x16\x03\x03\x3f\xff\x01\xff\xff\xff\0\0\0\x40", 13));
  bytes.insert(bytes.end(), length.begin(), length.end());
  bytes.resize(bytes.size() + 60, std::byte{0x40});
  ExpectListenerRejects(bytes);  // warm up one-time allocations
  rusage before{};
  getrusage(RUSAGE_SELF, &before);
  ExpectListenerRejects(bytes);
  rusage after{};
  getrusage(RUSAGE_SELF, &after);
  EXPECT_LT(after.ru_maxrss - before.ru_maxrss, 4096) << "KiB";
}

TEST_P(HandshakeTest, TimesOutWithASlowPeer) {
  const HelloBytes hello = *EncodeHello(
      {.security_mode = GetParam(), .job_id = "job-7", .nonce = *RandomNonce()}, TestJob().key);
  for (const std::size_t bytes_sent : {0u, 1u, 64u}) {
    auto [remote, own] = SocketPair();
    SendAll(remote.get(), {hello.begin(), hello.begin() + static_cast<int>(bytes_sent)});
    const TimePoint deadline = In(std::chrono::milliseconds(30));
    const auto channel = Handshake::Run(std::move(own), Listens(), deadline);
    ASSERT_FALSE(channel);
    EXPECT_EQ(channel.error().code(), StatusCode::kTimeout);
    EXPECT_GE(SteadyClock::Instance().Now(), deadline);
  }
  // A peer that trickles single bytes does not extend the deadline.
  auto [remote, own] = SocketPair();
  Result<Channel> channel = Fail(Status());
  std::jthread listener([&, &fd = own] {
    channel = Handshake::Run(std::move(fd), Listens(), In(std::chrono::milliseconds(200)));
  });
  for (const std::byte byte : hello) {
    std::byte reply{};
    if (!SendSome(remote.get(), std::span<const std::byte>(&byte, 1))) break;
    if (AwaitSocket(remote.get(), POLLIN, In(std::chrono::milliseconds(5)))) {
      if (!ReceiveSome(remote.get(), std::span(&reply, 1))) break;
    }
  }
  listener.join();
  ASSERT_FALSE(channel);
  EXPECT_EQ(channel.error().code(), StatusCode::kTimeout) << channel.error().message();
}

TEST(Handshake, RejectsJobIdOfInvalidLength) {
  for (const std::string& id : {std::string(), std::string(65, 'x')}) {
    Handshake::Options options = DialerOptions(SecurityMode::kTls);
    options.credentials.job_id = id;
    Handshake dialer(SocketPair().first, options);
    ASSERT_EQ(dialer.Advance(), Progress::kFailed);
    EXPECT_EQ(dialer.failure().code(), StatusCode::kInvalidArgument);
  }
}

}  // namespace
}  // namespace hora
