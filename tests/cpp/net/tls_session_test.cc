// The other end is OpenSSL on a plain socket.
#include "hora/net/secure/tls_session.h"

#include <malloc.h>
#include <openssl/err.h>
#include <openssl/ssl.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/wait.h>

#include <algorithm>
#include <cstring>
#include <string_view>
#include <vector>

#include "gtest/gtest.h"

#include "hora/net/socket/io.h"
#include "net/connection.h"

namespace hora {
namespace {

using TlsBytes = std::vector<std::byte>;

SecretKey KeyOfByte(unsigned char value) {
  SecretKey key;
  std::ranges::fill(key.bytes(), std::byte{value});
  return key;
}

constexpr unsigned char kPreSharedByte = 7;

unsigned ServerPreSharedKey(SSL*, const char*, unsigned char* key, unsigned) {
  std::memset(key, kPreSharedByte, 32);
  return 32;
}

unsigned ClientPreSharedKey(SSL* ssl, const char*, char* identity, unsigned, unsigned char* key,
                            unsigned capacity) {
  std::memcpy(identity, "hora", sizeof("hora"));
  return ServerPreSharedKey(ssl, identity, key, capacity);
}

void CountKeyUpdates(int sent, int, int type, const void* message, std::size_t, SSL*, void* count) {
  if (sent == 0 && type == SSL3_RT_HANDSHAKE &&
      *static_cast<const unsigned char*>(message) == SSL3_MT_KEY_UPDATE) {
    ++*static_cast<int*>(count);
  }
}

// The parameter is the role of hora's end. One thread drives both ends, so each message must fit
// into the socket's buffer.
class TlsWithOpenSslTest : public testing::TestWithParam<Handshake::Role> {
 protected:
  void Connect(std::uint64_t records_per_key = kTlsRecordsPerKey) {
    SSL_set_fd(peer(), sockets_.second.get());
    SSL_set_num_tickets(peer(), 0);
    SSL_set_ciphersuites(peer(), "TLS_AES_128_GCM_SHA256");
    SSL_set_psk_client_callback(peer(), &ClientPreSharedKey);
    SSL_set_psk_server_callback(peer(), &ServerPreSharedKey);
    SSL_set_msg_callback(peer(), &CountKeyUpdates);
    SSL_set_msg_callback_arg(peer(), &key_updates_);
    (GetParam() == Handshake::Role::kDialer ? SSL_set_accept_state : SSL_set_connect_state)(peer());
    auto session = TlsSession::Open(GetParam(), KeyOfByte(kPreSharedByte), records_per_key);
    ASSERT_TRUE(session);
    for (int round = 0; round < 3; ++round) {
      ASSERT_TRUE((*session)->Advance(fd()));
      SSL_do_handshake(peer());
    }
    ASSERT_EQ((*session)->Advance(fd()), Handshake::Progress::kDone);
    ASSERT_EQ(SSL_do_handshake(peer()), 1);
    ASSERT_EQ(SSL_version(peer()), TLS1_3_VERSION);
    records_ = std::move(*session);
  }

  void ExpectPeerReceives(const TlsBytes& sent) {
    ASSERT_EQ(records_->Write(fd(), sent), sent.size());
    ASSERT_EQ(records_->Flush(fd()), true);
    TlsBytes got(sent.size());
    for (std::size_t at = 0, count = 0; at < got.size(); at += count) {
      ASSERT_EQ(SSL_read_ex(peer(), got.data() + at, got.size() - at, &count), 1);
    }
    EXPECT_EQ(got, sent);
  }

  void ExpectHoraReceives(const TlsBytes& sent, std::size_t read_bytes = 1u << 20) {
    ASSERT_GT(SSL_write(peer(), sent.data(), static_cast<int>(sent.size())), 0);
    TlsBytes got;
    for (TlsBytes part(read_bytes); got.size() < sent.size();) {
      const Result<std::size_t> count = records_->Read(fd(), part);
      ASSERT_TRUE(count) << count.error().message();
      ASSERT_GT(*count, 0u);
      got.insert(got.end(), part.begin(), part.begin() + static_cast<std::ptrdiff_t>(*count));
    }
    EXPECT_EQ(got, sent);
    EXPECT_FALSE(records_->HasUnread());
  }

  // Returns the bytes that the peer would send for `messages`, one record each.
  TlsBytes PeerRecords(std::initializer_list<std::string_view> messages) {
    for (const std::string_view message : messages) {
      EXPECT_GT(SSL_write(peer(), message.data(), static_cast<int>(message.size())), 0);
    }
    TlsBytes wire(1000);
    wire.resize(ReceiveSome(fd(), std::span(wire)).value());
    return wire;
  }

  void Deliver(std::span<const std::byte> wire) {
    ASSERT_EQ(SendSome(sockets_.second.get(), wire), wire.size());
  }

  int ErrorOfPeerRead() {
    char byte = 0;
    ERR_clear_error();
    return SSL_get_error(peer(), SSL_read(peer(), &byte, 1));
  }

  int fd() const { return sockets_.first.get(); }
  SSL* peer() const { return peer_.get(); }

  std::pair<UniqueFd, UniqueFd> sockets_ = SocketPair();
  std::unique_ptr<SSL_CTX, void (*)(SSL_CTX*)> context_{SSL_CTX_new(TLS_method()), &SSL_CTX_free};
  std::unique_ptr<SSL, void (*)(SSL*)> peer_{SSL_new(context_.get()), &SSL_free};
  std::unique_ptr<Channel::Records> records_;
  int key_updates_ = 0;  // received by the peer
};
INSTANTIATE_TEST_SUITE_P(Roles, TlsWithOpenSslTest,
                         testing::Values(Handshake::Role::kDialer, Handshake::Role::kListener),
                         [](const auto& tested) {
                           return tested.index == 0 ? "Client" : "Server";
                         });

TEST_P(TlsWithOpenSslTest, ExchangesEverySize) {
  ASSERT_NO_FATAL_FAILURE(Connect());
  for (const std::size_t size : {1u, 15u, 16u, 17u, 1000u, 16'383u, 16'384u, 16'385u, 50'000u}) {
    ExpectPeerReceives(RandomBytes(size));
    for (const std::size_t read_bytes : {std::size_t{7}, size, size + 1, std::size_t{20'000}}) {
      ExpectHoraReceives(RandomBytes(size), read_bytes);
    }
  }
  EXPECT_EQ(key_updates_, 0);
}

TEST_P(TlsWithOpenSslTest, UpdatesItsKeyAtTheRecordLimit) {
  ASSERT_NO_FATAL_FAILURE(Connect(/*records_per_key=*/3));
  for (int i = 0; i < 10; ++i) ExpectPeerReceives(RandomBytes(100));
  EXPECT_EQ(key_updates_, 3);
}

TEST_P(TlsWithOpenSslTest, FollowsKeyUpdatesAndAnswersRequests) {
  ASSERT_NO_FATAL_FAILURE(Connect());
  for (const int kind : {SSL_KEY_UPDATE_NOT_REQUESTED, SSL_KEY_UPDATE_REQUESTED}) {
    key_updates_ = 0;
    for (const std::size_t read_bytes : {1u, 100u}) {
      ASSERT_EQ(SSL_key_update(peer(), kind), 1);
      ExpectHoraReceives(RandomBytes(100), read_bytes);
      ExpectPeerReceives(RandomBytes(100));
    }
    EXPECT_EQ(key_updates_, kind == SSL_KEY_UPDATE_REQUESTED ? 2 : 0);
  }
}

TEST_P(TlsWithOpenSslTest, DeliversTheDataBeforeCloseNotify) {
  ASSERT_NO_FATAL_FAILURE(Connect());
  ASSERT_EQ(SSL_write(peer(), "last", 4), 4);
  SSL_shutdown(peer());
  TlsBytes got(4);
  EXPECT_EQ(records_->Read(fd(), got), 4u);
  EXPECT_FALSE(IsReady(fd(), POLLIN));
  EXPECT_TRUE(records_->HasUnread()) << "the caller would wait for the socket";
  const Result<std::size_t> after = records_->Read(fd(), got);
  ASSERT_FALSE(after);
  EXPECT_EQ(after.error().code(), StatusCode::kPeerFailed);
  EXPECT_FALSE(records_->HasUnread());
}

TEST_P(TlsWithOpenSslTest, SendsCloseNotifyWhenDestroyed) {
  ASSERT_NO_FATAL_FAILURE(Connect());
  records_.reset();
  EXPECT_EQ(ErrorOfPeerRead(), SSL_ERROR_ZERO_RETURN);
}

TEST_P(TlsWithOpenSslTest, SendsNothingWhenDestroyedInAForkedChild) {
  ASSERT_NO_FATAL_FAILURE(Connect());
  const pid_t child = fork();
  if (child == 0) {
    records_.reset();
    _exit(0);
  }
  int status = -1;
  ASSERT_EQ(waitpid(child, &status, 0), child);
  EXPECT_EQ(status, 0);
  EXPECT_FALSE(IsReady(sockets_.second.get(), POLLIN));
  ExpectPeerReceives(RandomBytes(100));
}

TEST_P(TlsWithOpenSslTest, AnswersAModifiedRecordWithAnAlert) {
  ASSERT_NO_FATAL_FAILURE(Connect());
  TlsBytes wire = PeerRecords({"modified"});
  wire.back() ^= std::byte{1};
  Deliver(wire);
  TlsBytes got(100);
  EXPECT_EQ(records_->Read(fd(), got).error().code(), StatusCode::kPeerFailed);
  EXPECT_EQ(records_->Write(fd(), got).error().code(), StatusCode::kPeerFailed);
  ASSERT_EQ(ErrorOfPeerRead(), SSL_ERROR_SSL);
  EXPECT_EQ(ERR_GET_REASON(ERR_get_error()), SSL_R_SSLV3_ALERT_BAD_RECORD_MAC);
}

TEST_P(TlsWithOpenSslTest, HasUnreadOnlyIfACompleteRecordIsBuffered) {
  ASSERT_NO_FATAL_FAILURE(Connect());
  const std::size_t record_bytes = 26;
  for (std::size_t arrived = record_bytes; arrived <= 2 * record_bytes; ++arrived) {
    const TlsBytes wire = PeerRecords({"abcd", "efgh"});
    ASSERT_EQ(wire.size(), 2 * record_bytes);
    Deliver(std::span(wire).first(arrived));
    TlsBytes got(4);
    ASSERT_EQ(records_->Read(fd(), got), 4u);
    EXPECT_EQ(records_->HasUnread(), arrived == wire.size()) << arrived;
    if (arrived < wire.size()) Deliver(std::span(wire).subspan(arrived));
    ASSERT_EQ(records_->Read(fd(), got), 4u);
    EXPECT_EQ(std::memcmp(got.data(), "efgh", 4), 0);
    EXPECT_FALSE(records_->HasUnread());
  }
}

// A packet socket keeps the boundaries of sends.
TEST(TlsSession, SendsManyRecordsPerSystemCall) {
  int ends[2] = {-1, -1};
  ASSERT_EQ(socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_CLOEXEC, 0, ends), 0);
  auto [from, to] = ConnectChannels({UniqueFd(ends[0]), UniqueFd(ends[1])}, SecurityMode::kTls);
  const TlsBytes sent = RandomBytes(6 * SSL3_RT_MAX_PLAIN_LENGTH);
  ASSERT_EQ(from.Write(sent), sent.size());
  EXPECT_GT(recv(to.fd(), nullptr, 0, MSG_PEEK | MSG_TRUNC | MSG_DONTWAIT),
            static_cast<ssize_t>(sent.size()));
}

TEST(TlsSession, UsesLittleMemoryForSmallMessages) {
  const auto allocated = [] { return mallinfo2().uordblks + mallinfo2().hblkhd; };
  constexpr std::size_t kPairs = 50;
  std::vector<std::pair<Channel, Channel>> pairs;
  pairs.push_back(ConnectChannels(SocketPair(), SecurityMode::kTls));  // initializes OpenSSL
  const std::size_t before = allocated();
  TlsBytes message = RandomBytes(1000);
  for (std::size_t i = 0; i < kPairs; ++i) {
    auto& [from, to] = pairs.emplace_back(ConnectChannels(SocketPair(), SecurityMode::kTls));
    ASSERT_EQ(from.Write(message), message.size());
    ASSERT_EQ(to.Read(message), message.size());
  }
  EXPECT_LE(allocated(), before + 2 * kPairs * (48u << 10));
}

}  // namespace
}  // namespace hora
