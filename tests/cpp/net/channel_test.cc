#include "hora/net/secure/channel.h"

#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>
#include <thread>

#include "gtest/gtest.h"

#include "hora/net/socket/io.h"
#include "net/connection.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

constexpr std::chrono::seconds kChannelTimeout{60};

// Writes all bytes, waiting whenever the socket is full.
Status WriteAll(Channel& channel, std::span<const std::byte> bytes) {
  const TimePoint deadline = In(kChannelTimeout);
  for (;;) {
    const Result<std::size_t> taken = channel.Write(bytes);
    if (!taken) return taken.error();
    bytes = bytes.subspan(*taken);
    const Result<bool> flushed = channel.Flush();
    if (!flushed) return flushed.error();
    if (bytes.empty() && *flushed) return Status::Ok();
    if (*taken == 0 && !AwaitSocket(channel.fd(), POLLOUT, deadline)) {
      return Status(StatusCode::kTimeout, "write timed out");
    }
  }
}

Status ReadAll(Channel& channel, std::span<std::byte> into) {
  const TimePoint deadline = In(kChannelTimeout);
  while (!into.empty()) {
    const Result<std::size_t> got = channel.Read(into);
    if (!got) return got.error();
    into = into.subspan(*got);
    if (*got == 0 && !channel.HasUnread() && !AwaitSocket(channel.fd(), POLLIN, deadline)) {
      return Status(StatusCode::kTimeout, "read timed out");
    }
  }
  return Status::Ok();
}

class ChannelTest : public testing::TestWithParam<SecurityMode> {
 protected:
  std::pair<Channel, Channel> Connect() { return ConnectChannels(TcpPair(), GetParam()); }
};
INSTANTIATE_TEST_SUITE_P(SecurityModes, ChannelTest, kAllSecurityModes, SecurityModeName);

TEST_P(ChannelTest, CarriesEverySize) {
  for (const bool tcp : {true, false}) {
    auto [a, b] = ConnectChannels(tcp ? TcpPair() : SocketPair(), GetParam());
    EXPECT_EQ(a.security_mode(), GetParam());
    for (const std::size_t size : {1u, 2u, 15u, 16u, 17u, 1000u, 16'383u, 16'384u, 16'385u, 65'536u,
                                   262'143u, 262'145u, 1u << 20, 64u << 20}) {
      const std::vector<std::byte> sent = RandomBytes(size);
      std::vector<std::byte> got(size);
      Status written;
      {
        std::jthread writer([&, &from = a] { written = WriteAll(from, sent); });
        const Status read = ReadAll(b, got);
        ASSERT_OK(read);
      }
      ASSERT_OK(written);
      ASSERT_EQ(std::memcmp(sent.data(), got.data(), size), 0) << size;
    }
    std::byte none{};
    EXPECT_EQ(b.Read(std::span(&none, 1)), 0u);
    EXPECT_FALSE(b.HasUnread());
  }
}

TEST_P(ChannelTest, CarriesBothDirectionsAtOnce) {
  auto [a, b] = Connect();
  const std::vector<std::byte> one = RandomBytes(8u << 20, 1);
  const std::vector<std::byte> other = RandomBytes(8u << 20, 2);
  std::vector<std::byte> at_a(other.size());
  std::vector<std::byte> at_b(one.size());
  std::vector<Status> ends(4);
  {
    std::jthread writes_a([&, &from = a] { ends[0] = WriteAll(from, one); });
    std::jthread writes_b([&, &from = b] { ends[1] = WriteAll(from, other); });
    std::jthread reads_a([&, &to = a] { ends[2] = ReadAll(to, at_a); });
    std::jthread reads_b([&, &to = b] { ends[3] = ReadAll(to, at_b); });
  }
  for (const Status& status : ends) EXPECT_OK(status);
  EXPECT_TRUE(at_a == other && at_b == one);
}

// Both sides use many odd sizes, including single bytes.
TEST_P(ChannelTest, PreservesTheStreamForAnyReadAndWriteSizes) {
  auto [a, b] = Connect();
  Random random(5);
  const std::vector<std::byte> sent = RandomBytes(600'000);
  std::vector<std::byte> got(sent.size());
  std::size_t written = 0;
  std::size_t read = 0;
  const TimePoint deadline = In(kChannelTimeout);
  while (read < sent.size() && SteadyClock::Instance().Now() < deadline) {
    const auto next_size = [&random](std::size_t left) {
      const std::size_t limit = random() % 3 == 0 ? 3 : 40'000;
      return std::min<std::size_t>(left, 1 + random() % limit);
    };
    const auto taken = a.Write(std::span(sent).subspan(written, next_size(sent.size() - written)));
    ASSERT_TRUE(taken && a.Flush());
    written += *taken;
    const auto some = b.Read(std::span(got).subspan(read, next_size(sent.size() - read)));
    ASSERT_TRUE(some);
    read += *some;
  }
  ASSERT_EQ(read, sent.size());
  EXPECT_EQ(got, sent);
}

TEST_P(ChannelTest, WriteResumesAfterTheSocketWasFull) {
  auto [a, b] = ConnectChannels(SocketPair(), GetParam());
  const std::vector<std::byte> sent = RandomBytes(4u << 20);
  std::size_t taken = 0;
  for (Result<std::size_t> now = 1; *now > 0;) {
    now = a.Write(std::span(sent).subspan(taken));
    ASSERT_TRUE(now);
    taken += *now;
  }
  EXPECT_LT(taken, sent.size());
  std::vector<std::byte> got(sent.size());
  std::size_t read = 0;
  const TimePoint deadline = In(kChannelTimeout);
  while (read < got.size() && SteadyClock::Instance().Now() < deadline) {
    const auto some = b.Read(std::span(got).subspan(read));
    ASSERT_TRUE(some);
    read += *some;
    const auto now = a.Write(std::span(sent).subspan(taken));
    ASSERT_TRUE(now && a.Flush());
    taken += *now;
  }
  EXPECT_EQ(got, sent);
}

// The socket is often full, so sends end inside headers, held short records and payloads.
TEST_P(ChannelTest, PreservesTheStreamIfWritesContinueOnAFullSocket) {
  auto [a, b] = ConnectChannels(SocketPair(), GetParam());
  const int buffer_bytes = 1;  // the kernel's minimum
  ASSERT_EQ(setsockopt(a.fd(), SOL_SOCKET, SO_SNDBUF, &buffer_bytes, sizeof(buffer_bytes)), 0);
  Random random(6);
  const std::vector<std::byte> sent = RandomBytes(1'000'000);
  std::vector<std::byte> got(sent.size());
  std::span<const std::byte> unsent(sent);
  std::span<std::byte> unread(got);
  std::size_t left = 0;  // of the current write
  const TimePoint deadline = In(kChannelTimeout);
  while (!unread.empty() && Now() < deadline) {
    if (left == 0) left = std::min(unsent.size(), random() % (random() % 16 == 0 ? 40'000 : 1500));
    const std::size_t taken = a.Write(unsent.first(left), /*continues=*/true).value();
    unsent = unsent.subspan(taken);
    left -= taken;
    if (unsent.empty() || random() % 16 == 0) {
      ASSERT_TRUE(a.Flush());
    }
    if (random() % 4 == 0) unread = unread.subspan(b.Read(unread, random() % 2 == 0).value());
  }
  EXPECT_TRUE(got == sent);
}

// A packet socket keeps the boundaries of sends.
TEST_P(ChannelTest, HeaderSharesTheSystemCallOfItsPayload) {
  auto [a, b] = Connect();
  int ends[2] = {-1, -1};
  ASSERT_EQ(socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, ends), 0);
  const UniqueFd write_end(ends[0]), read_end(ends[1]);
  ASSERT_EQ(dup2(write_end.get(), a.fd()), a.fd());
  const std::vector<std::byte> header = RandomBytes(56), payload = RandomBytes(50'000);
  ASSERT_EQ(a.Write(header, /*continues=*/true), header.size());
  ASSERT_EQ(a.Write(payload), payload.size());
  EXPECT_GT(recv(read_end.get(), nullptr, 0, MSG_PEEK | MSG_TRUNC | MSG_DONTWAIT),
            static_cast<ssize_t>(header.size() + payload.size()));
}

TEST_P(ChannelTest, ReadStopsAtALongRecordOnRequest) {
  auto [a, b] = ConnectChannels(SocketPair(), GetParam());
  const std::vector<std::byte> header = RandomBytes(56), payload = RandomBytes(kLongRecordBytes);
  for (const auto* bytes : {&header, &header, &payload, &header, &payload}) {
    ASSERT_OK(WriteAll(a, *bytes));
  }
  std::vector<std::byte> got(4 * payload.size());
  EXPECT_EQ(b.Read(got, /*stops_at_long_record=*/true), 2 * header.size());
  EXPECT_TRUE(b.HasUnread());
  EXPECT_EQ(b.Read(got, /*stops_at_long_record=*/true), payload.size() + header.size());
  EXPECT_TRUE(std::ranges::equal(std::span(got).first(payload.size()), payload));
  EXPECT_EQ(b.Read(got), payload.size());
  EXPECT_FALSE(b.HasUnread());
}

TEST_P(ChannelTest, HasUnreadReportsBufferedBytes) {
  auto [a, b] = Connect();
  const std::vector<std::byte> sent = RandomBytes(3000);
  ASSERT_OK(WriteAll(a, sent));
  std::vector<std::byte> got(sent.size());
  std::size_t read = 0;
  while (read < sent.size()) {  // either the socket or the channel has more, until the end
    ASSERT_TRUE(b.HasUnread() || AwaitSocket(b.fd(), POLLIN, In(kChannelTimeout)));
    const auto some = b.Read(std::span(got).subspan(read, std::min<std::size_t>(7, 3000 - read)));
    ASSERT_TRUE(some);
    read += *some;
  }
  EXPECT_EQ(got, sent);
  EXPECT_EQ(*b.Read(std::span(got).first(1)), 0u);
  EXPECT_FALSE(b.HasUnread());
}

TEST_P(ChannelTest, DisconnectIsAPeerFailureThatNamesThePeer) {
  auto ends = Connect();
  Channel& a = ends.first;
  const std::string name = PeerName(a.fd());
  const std::vector<std::byte> last_message = RandomBytes(40'000);
  ASSERT_OK(WriteAll(ends.second, last_message));
  { const Channel dies = std::move(ends.second); }
  std::vector<std::byte> got(last_message.size());
  ASSERT_OK(ReadAll(a, got));
  EXPECT_EQ(got, last_message);
  std::byte byte{};
  const auto read = a.Read(std::span(&byte, 1));
  ASSERT_FALSE(read);
  EXPECT_EQ(read.error().code(), StatusCode::kPeerFailed);
  EXPECT_NE(read.error().message().find(name), std::string::npos) << read.error().message();
  const std::vector<std::byte> more = RandomBytes(8u << 20);
  EXPECT_EQ(WriteAll(a, more).code(), StatusCode::kPeerFailed);
}

// A connection with a relay in the middle that can read and modify the bytes.
struct Tapped {
  Channel sender;
  Channel receiver;
  UniqueFd from_sender;
  UniqueFd to_receiver;

  explicit Tapped(SecurityMode security_mode) : Tapped(Make(security_mode)) {}

  std::vector<std::byte> Capture() {
    std::vector<std::byte> bytes(1u << 20);
    const auto got = ReceiveSome(from_sender.get(), std::span(bytes));
    bytes.resize(got.value_or(0));
    return bytes;
  }
  void Deliver(std::span<const std::byte> bytes) {
    EXPECT_EQ(SendSome(to_receiver.get(), bytes).value_or(0), bytes.size());
  }

 private:
  Tapped(Channel s, Channel r, UniqueFd from, UniqueFd to)
      : sender(std::move(s)),
        receiver(std::move(r)),
        from_sender(std::move(from)),
        to_receiver(std::move(to)) {}

  static void Relay(int from, int to) {
    std::array<std::byte, 4096> bytes;
    const auto got = ReceiveSome(from, std::span(bytes));
    if (got && *got > 0) {
      EXPECT_TRUE(SendSome(to, std::span<const std::byte>(bytes).first(*got)));
    }
  }

  static Tapped Make(SecurityMode security_mode) {
    auto [a, near_a] = SocketPair();
    auto [near_b, b] = SocketPair();
    Handshake dialer(std::move(a), DialerOptions(security_mode));
    Handshake listener(std::move(b), ListenerOptions(security_mode));
    for (int i = 0; i < 20; ++i) {
      dialer.Advance();
      Relay(near_a.get(), near_b.get());
      listener.Advance();
      Relay(near_b.get(), near_a.get());
    }
    return Tapped(dialer.Take(), listener.Take(), std::move(near_a), std::move(near_b));
  }
};

TEST_P(ChannelTest, DetectsEveryBitFlip) {
  const std::vector<std::byte> sent = RandomBytes(50);
  for (std::size_t bit = 0;; ++bit) {
    Tapped tapped(GetParam());
    ASSERT_EQ(tapped.sender.Write(sent), sent.size());
    ASSERT_TRUE(tapped.sender.Flush());
    std::vector<std::byte> record = tapped.Capture();
    ASSERT_GT(record.size(), sent.size());
    if (bit == 8 * record.size()) break;
    record[bit / 8] ^= std::byte{1} << bit % 8;
    tapped.Deliver(record);
    // Close the connection, so that a reader of a record with an inflated length does not wait.
    tapped.to_receiver = UniqueFd();
    std::vector<std::byte> got(sent.size());
    const Status read = ReadAll(tapped.receiver, got);
    EXPECT_EQ(read.code(), StatusCode::kPeerFailed) << bit;
    if (GetParam() != SecurityMode::kChecksum) {
      EXPECT_EQ(got, std::vector<std::byte>(sent.size())) << "delivered before it was verified";
    }
    std::byte byte{};
    EXPECT_FALSE(tapped.receiver.Read(std::span(&byte, 1))) << "an error is permanent";
  }
}

TEST_P(ChannelTest, DetectsRepeatedAndDroppedRecords) {
  for (const bool repeat : {true, false}) {
    Tapped tapped(GetParam());
    const std::vector<std::byte> sent = RandomBytes(50);
    ASSERT_OK(WriteAll(tapped.sender, sent));
    const std::vector<std::byte> first = tapped.Capture();
    ASSERT_OK(WriteAll(tapped.sender, sent));
    const std::vector<std::byte> second = tapped.Capture();
    if (repeat) tapped.Deliver(first);
    tapped.Deliver(repeat ? first : second);
    std::vector<std::byte> got(2 * sent.size());
    EXPECT_EQ(ReadAll(tapped.receiver, got).code(), StatusCode::kPeerFailed);
  }
}

TEST_P(ChannelTest, EncryptsOnlyWithTls) {
  Tapped tapped(GetParam());
  const std::vector<std::byte> sent = RandomBytes(64);
  ASSERT_OK(WriteAll(tapped.sender, sent));
  const std::vector<std::byte> wire = tapped.Capture();
  const bool readable =
      std::search(wire.begin(), wire.end(), sent.begin(), sent.end()) != wire.end();
  EXPECT_EQ(readable, GetParam() != SecurityMode::kTls);
}

// The record header announces a gigabyte.
TEST_P(ChannelTest, RejectsOversizedRecordLength) {
  Tapped tapped(GetParam());
  std::vector<std::byte> wire(64, std::byte{0});
  wire[3] = std::byte{0x40};
  tapped.Deliver(wire);
  std::vector<std::byte> got(16);
  const auto read = tapped.receiver.Read(got);
  ASSERT_FALSE(read);
  EXPECT_EQ(read.error().code(), StatusCode::kPeerFailed);
}

}  // namespace
}  // namespace hora
