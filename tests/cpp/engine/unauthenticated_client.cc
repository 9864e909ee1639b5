#include "engine/unauthenticated_client.h"

#include <gtest/gtest.h>
#include <poll.h>
#include <sys/resource.h>

#include <algorithm>
#include <array>
#include <random>
#include <string_view>

#include "hora/base/clock.h"
#include "hora/net/secure/hello.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"
#include "support/deadline.h"

namespace hora::testing {
namespace {

constexpr Duration kTimeout = std::chrono::seconds(30);  // sanitizers on a busy machine
constexpr int kSlowConnections = 30;

Bytes Joined(std::span<const std::byte> first, std::span<const std::byte> second) {
  Bytes all(first.begin(), first.end());
  all.insert(all.end(), second.begin(), second.end());
  return all;
}

std::span<const std::byte> BytesOf(std::string_view text) {
  return std::as_bytes(std::span(text.data(), text.size()));
}

// Returns false if the listener closes the connection, which it may do at any byte.
bool SendAll(int fd, std::span<const std::byte> payload) {
  const TimePoint deadline = In(kTimeout);
  while (!payload.empty()) {
    const Result<std::size_t> sent = SendSome(fd, payload);
    if (!sent || (*sent == 0 && !AwaitSocket(fd, POLLOUT, deadline))) return false;
    payload = payload.subspan(*sent);
  }
  return true;
}

// Forwards the available bytes. Returns false once the connection is closed.
bool Forward(int from, int to, Bytes* copy) {
  std::array<std::byte, 4096> buffer;
  const Result<std::size_t> got = ReceiveSome(from, buffer);
  if (!got) return false;
  const auto payload = std::span(buffer).first(*got);
  if (copy != nullptr) copy->insert(copy->end(), payload.begin(), payload.end());
  return SendAll(to, payload);
}

}  // namespace

std::vector<SocketAddress> Listeners() {
  std::vector<SocketAddress> found;
  rlimit limit{};
  getrlimit(RLIMIT_NOFILE, &limit);
  for (int fd = 0; fd < static_cast<int>(std::min<rlim_t>(limit.rlim_cur, 4096)); ++fd) {
    int listens = 0;
    socklen_t size = sizeof(listens);
    if (getsockopt(fd, SOL_SOCKET, SO_ACCEPTCONN, &listens, &size) != 0 || listens == 0) continue;
    sockaddr_storage storage{};
    socklen_t bytes = sizeof(storage);
    auto* const address = reinterpret_cast<sockaddr*>(&storage);
    if (getsockname(fd, address, &bytes) != 0) continue;
    if (const auto own = SocketAddress::From(address, bytes)) found.push_back(*own);
  }
  return found;
}

Bytes RecordHandshake(const SocketAddress& address, const JobCredentials& credentials,
                      SecurityMode security_mode) {
  Bytes recorded_bytes;
  int ends[2] = {-1, -1};
  EXPECT_EQ(socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0, ends), 0);
  const UniqueFd between(ends[1]);
  Handshake member(UniqueFd(ends[0]), {.role = Handshake::Role::kDialer,
                                       .security_mode = security_mode,
                                       .credentials = credentials,
                                       .self = {}});
  const auto listener = Dial(address, In(kTimeout));
  EXPECT_TRUE(listener) << listener.error().ToString();
  if (!listener) return recorded_bytes;
  const TimePoint deadline = In(kTimeout);
  for (;;) {
    const Handshake::Progress progress = member.Advance();
    if (!Forward(between.get(), listener->get(), &recorded_bytes)) break;
    if (progress == Handshake::Progress::kDone || progress == Handshake::Progress::kFailed) {
      EXPECT_EQ(progress, Handshake::Progress::kDone) << member.failure().ToString();
      break;
    }
    EXPECT_TRUE(AwaitSocket(listener->get(), POLLIN, deadline));
    if (!Forward(listener->get(), between.get(), nullptr)) break;
  }
  EXPECT_GT(recorded_bytes.size(), kHelloBytes);
  return recorded_bytes;
}

void UnauthenticatedClient::SendAllInvalidInputs() {
  ConnectSlowly();
  for (const auto step :
       {&UnauthenticatedClient::Scan, &UnauthenticatedClient::SendRandomBytes,
        &UnauthenticatedClient::SendHttp, &UnauthenticatedClient::SendTruncatedHandshakes,
        &UnauthenticatedClient::Replay, &UnauthenticatedClient::SendHugeLengths}) {
    (this->*step)();
    Drip();
  }
}

void UnauthenticatedClient::Scan() {
  for (int i = 0; i < 20; ++i) {
    const UniqueFd connection = Connect();
    const linger reset{1, 0};
    if (i % 2 == 0) setsockopt(connection.get(), SOL_SOCKET, SO_LINGER, &reset, sizeof(reset));
  }
}

void UnauthenticatedClient::SendRandomBytes() {
  std::mt19937_64 random(6);
  for (const std::size_t count : {1u, 7u, 8u, 64u, 127u, 128u, 129u, 4096u, 100'000u}) {
    Bytes payload(count);
    for (std::byte& next_byte : payload) next_byte = static_cast<std::byte>(random());
    EXPECT_EQ(Send(payload, After::kHalfClose), 0u) << count << " random bytes";
  }
}

void UnauthenticatedClient::SendHttp() {
  for (const std::string_view request :
       {"GET / HTTP/1.1\r\nHost: job\r\n\r\n", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        "POST /api HTTP/1.1\r\nHost: job\r\nContent-Length: 1073741824\r\nX: 0123456789"
        "0123456789012345678901234567890123456789012345678901234567890123456789\r\n\r\n"}) {
    EXPECT_EQ(Send(BytesOf(request), After::kHalfClose), 0u) << request;
  }
}

void UnauthenticatedClient::SendTruncatedHandshakes() {
  for (const Bytes& stream : recorded_) {
    const std::span<const std::byte> all(stream);
    for (const std::size_t count : {std::size_t{1}, std::size_t{8}, std::size_t{12},
                                    kHelloBytes - 1, kHelloBytes + 1, all.size() - 1}) {
      const std::size_t received = Send(all.first(count), After::kHalfClose);
      EXPECT_EQ(count < kHelloBytes ? received : 0u, 0u) << count << " bytes of a hello";
    }
  }
}

// Replays a recorded handshake, all at once and then step by step. Neither may authenticate.
void UnauthenticatedClient::Replay() {
  for (const Bytes& stream : recorded_) {
    Send(stream, After::kKeepOpen);
    const std::span<const std::byte> all(stream);
    const UniqueFd connection = Connect();
    ++connections_;
    std::array<std::byte, kHelloBytes> reply;
    if (!SendAll(connection.get(), all.first(kHelloBytes)) ||
        !AwaitSocket(connection.get(), POLLIN, In(kTimeout)) ||
        !ReceiveSome(connection.get(), reply)) {
      continue;
    }
    SendAll(connection.get(), all.subspan(kHelloBytes));
    ReadUntilClosed(connection.get());
  }
}

void UnauthenticatedClient::SendHugeLengths() {
  constexpr std::string_view kLittle("\0\0\0\x40", 4);
  constexpr std::string_view kBig("\x40\0\0\0", 4);
  constexpr std::string_view kLongTimeout("\0\0\0\x40\0\0\0\0", 8);
  constexpr std::string_view kTlsRecord("\x16\x03\x03\xff\xff", 5);
  const Bytes rest(1024, std::byte{1});
  for (const std::string_view length : {kLittle, kBig, kLongTimeout, kTlsRecord}) {
    const Bytes payload = Joined(BytesOf(length), rest);
    EXPECT_EQ(Send(payload, After::kHalfClose), 0u);
    for (const Bytes& stream : recorded_) {
      Send(Joined(std::span(stream).first(kHelloBytes), payload), After::kHalfClose);
    }
  }
}

void UnauthenticatedClient::ConnectSlowly() {
  for (int i = 0; i < kSlowConnections; ++i) slow_.push_back(Connect());
}

// Sends the next byte of a valid hello, so that only the slowness is wrong.
void UnauthenticatedClient::Drip() {
  const auto next_byte = std::span(recorded_.front()).subspan(dripped_++, 1);
  for (const UniqueFd& connection : slow_) {
    (void)SendSome(connection.get(), next_byte);  // the connection may be closed
  }
}

void UnauthenticatedClient::ExpectSlowConnectionsClosed() {
  for (const UniqueFd& connection : slow_) {
    EXPECT_EQ(ReadUntilClosed(connection.get()), 0u);
  }
  connections_ += slow_.size();
  slow_.clear();
}

UniqueFd UnauthenticatedClient::Connect() {
  Result<UniqueFd> connection = Dial(target_, In(kTimeout), false);
  EXPECT_TRUE(connection) << connection.error().ToString();
  return connection ? std::move(*connection) : UniqueFd();
}

std::size_t UnauthenticatedClient::Send(std::span<const std::byte> payload, After after) {
  const UniqueFd connection = Connect();
  ++connections_;
  SendAll(connection.get(), payload);
  if (after == After::kHalfClose) shutdown(connection.get(), SHUT_WR);
  return ReadUntilClosed(connection.get());
}

std::size_t UnauthenticatedClient::ReadUntilClosed(int fd) {
  std::size_t received = 0;
  const TimePoint deadline = In(kTimeout);
  for (std::array<std::byte, 4096> buffer;;) {
    const Result<std::size_t> got = ReceiveSome(fd, buffer);
    if (!got) return received;
    received += *got;
    if (*got == 0 && !AwaitSocket(fd, POLLIN, deadline)) {
      ADD_FAILURE() << target_.ToString() << " keeps an unauthenticated connection open";
      return received;
    }
  }
}

}  // namespace hora::testing
