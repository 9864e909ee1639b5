#include <arpa/inet.h>
#include <poll.h>
#include <sys/socket.h>

#include <array>
#include <latch>
#include <mutex>
#include <set>

#include "hora/base/format.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/socket/tcp_socket.h"
#include "membership/store_job.h"
#include "support/listen_at.h"
#include "support/stalled_handshake.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using std::chrono::milliseconds;
using std::chrono::seconds;

class StoreTest : public ::testing::TestWithParam<SecurityMode> {
 protected:
  StoreJob job_{GetParam()};
};

INSTANTIATE_TEST_SUITE_P(SecurityModes, StoreTest,
                         ::testing::Values(SecurityMode::kChecksum, SecurityMode::kTls),
                         [](const auto& param) {
                           return param.param == SecurityMode::kTls ? "Tls" : "Checksum";
                         });

UniqueFd ConnectUnauthenticated(const SocketAddress& address) {
  Result<UniqueFd> socket = Dial(address, In(seconds(20)));
  EXPECT_TRUE(socket) << socket.error().ToString();
  return socket ? std::move(*socket) : UniqueFd();
}

// Waits until the peer closes the connection. Returns false after 20 s.
bool AwaitClose(int fd) {
  std::array<char, 256> buffer;
  for (const TimePoint deadline = In(seconds(20));;) {
    pollfd waiting{fd, POLLIN, 0};
    if (SteadyClock::Instance().Now() >= deadline) return false;
    if (poll(&waiting, 1, 1000) > 0 && recv(fd, buffer.data(), buffer.size(), MSG_DONTWAIT) <= 0) {
      return true;
    }
  }
}

TEST_P(StoreTest, FourRanksRendezvousRepeatedly) {
  constexpr int kRanks = 4;
  std::mutex mutex;
  std::set<std::uint64_t> generations;
  OnThreads(kRanks, [&](int rank) {
    const auto store = job_.Connect(rank);
    ASSERT_NE(store, nullptr);
    std::uint64_t last = 0;
    for (int round = 0; round < 20; ++round) {
      const auto result =
          store->Rendezvous(rank, kRanks, fmt::format("{} in {}", rank, round), In(seconds(20)));
      ASSERT_TRUE(result) << result.error().ToString();
      EXPECT_GT(result->generation, last);
      last = result->generation;
      for (int other = 0; other < kRanks; ++other) {
        EXPECT_EQ(result->payloads[static_cast<std::size_t>(other)],
                  fmt::format("{} in {}", other, round));
      }
      const std::lock_guard lock(mutex);
      generations.insert(last);
    }
  });
  EXPECT_EQ(generations.size(), 20u);
}

TEST_P(StoreTest, LaterAttemptKeepsTheMeasuredRacks) {
  ASSERT_OK(job_.Connect(0)->Set(kMeasuredRacksKey, "h1/h2/*"));
  EXPECT_EQ(job_.Connect(0, 1)->Get(kMeasuredRacksKey, In(seconds(20))).value(), "h1/h2/*");
}

TEST_P(StoreTest, LaterAttemptStartsWithEmptyStateAndItsOwnSize) {
  std::uint64_t first = 0;
  OnThreads(4, [&](int rank) {
    const auto store = job_.Connect(rank);
    const auto result = store->Rendezvous(rank, 4, "", In(seconds(20)));
    ASSERT_TRUE(result) << result.error().ToString();
    if (rank == 0) first = result->generation;
    EXPECT_OK(store->Set("key", "old"));
  });
  const auto straggler = job_.Connect(3);
  const auto expect_stale_attempt = [](const Status& status) {
    EXPECT_EQ(status.code(), StatusCode::kShutDown);
    EXPECT_EQ(
        status.message(),
        "attempt 0 of this job is over, because attempt 1 has begun: a process that was started "
        "for the old attempt cannot join");
  };
  std::jthread waits(
      [&] { expect_stale_attempt(straggler->Get("never", In(seconds(60))).error()); });
  for (int again = 0; again < 2; ++again) {
    OnThreads(2, [&](int rank) {
      const auto store = job_.Connect(rank, 1);
      const auto result = store->Rendezvous(rank, 2, "", In(seconds(20)));
      ASSERT_TRUE(result) << result.error().ToString();
      EXPECT_GT(result->generation, first);
      EXPECT_FALSE(store->Get("key", In(milliseconds(30)))) << "the key is unset in this attempt";
    });
    if (waits.joinable()) waits.join();
    expect_stale_attempt(straggler->Rendezvous(3, 4, "", In(seconds(20))).error());
    expect_stale_attempt(straggler->Set("key", "old"));
  }
}

// Rank 1 can never join, so rank 0 must not wait for its timeout.
TEST_P(StoreTest, SecurityModeMismatchFailsTheRendezvous) {
  const SecurityMode other =
      GetParam() == SecurityMode::kTls ? SecurityMode::kChecksum : SecurityMode::kTls;
  const auto store = job_.Connect(0);
  ASSERT_NE(store, nullptr);
  std::jthread differs([&] {
    const auto rejected =
        ConnectToStore(job_.address().ToString(), 1, SampleCredentials(), other, In(seconds(20)));
    ASSERT_FALSE(rejected);
    EXPECT_EQ(rejected.error().code(), StatusCode::kInvalidArgument);
  });
  const TimePoint soon = In(seconds(10));
  const auto result = store->Rendezvous(0, 2, "", In(seconds(60)));
  ASSERT_FALSE(result);
  EXPECT_LT(SteadyClock::Instance().Now(), soon);
  EXPECT_EQ(result.error().code(), StatusCode::kInvalidArgument);
  const std::string& message = result.error().message();
  EXPECT_NE(message.find("rejected a process of this job: 127.0.0.1:"), std::string::npos)
      << message;
  EXPECT_NE(message.find("set HORA_DATA_PLANE to the same value"), std::string::npos) << message;
}

TEST_P(StoreTest, PublishedErrorFailsTheRendezvous) {
  const auto store = job_.Connect(0);
  ASSERT_NE(store, nullptr);
  std::jthread reporter([&] {
    const Status published = PublishErrorToStore(
        job_.address().ToString(), 1, SampleCredentials(), GetParam(),
        Status(StatusCode::kInvalidArgument, "rank 1 on h2 has no disk", ErrorReason::kPeerExited),
        In(seconds(20)));
    EXPECT_OK(published);
  });
  const TimePoint soon = In(seconds(10));
  const auto result = store->Rendezvous(0, 2, "", In(seconds(60)));
  ASSERT_FALSE(result);
  EXPECT_LT(SteadyClock::Instance().Now(), soon);
  EXPECT_EQ(result.error().code(), StatusCode::kInvalidArgument);
  EXPECT_EQ(result.error().reason(), ErrorReason::kPeerExited);
  EXPECT_EQ(result.error().message(), "rank 1 on h2 has no disk");
}

TEST_P(StoreTest, ManyRanksArriveAtOnce) {
  constexpr int kRanks = 64;
  OnThreads(kRanks, [&](int rank) {
    const auto store = job_.Connect(rank);
    ASSERT_NE(store, nullptr);
    const auto result = store->Rendezvous(rank, kRanks, std::to_string(rank), In(seconds(60)));
    ASSERT_TRUE(result) << result.error().ToString();
    EXPECT_EQ(result->payloads.back(), "63");
  });
}

TEST_P(StoreTest, KeysAreSetReplacedAndWaitedFor) {
  OnThreads(3, [&](int rank) {
    const auto store = job_.Connect(rank);
    ASSERT_NE(store, nullptr);
    if (rank == 0) {
      const std::string large(kMaxStoreValueBytes, 'v');
      EXPECT_OK(store->Set("large", large));
      EXPECT_EQ(*store->Get("large", In(seconds(20))), large);
      EXPECT_OK(store->Set("large", std::string("a\0b", 3)));
      EXPECT_EQ(*store->Get("large", In(seconds(20))), std::string("a\0b", 3));
      EXPECT_OK(store->Set("go", "now"));
    } else {
      const auto value = store->Get("go", In(seconds(20)));
      ASSERT_TRUE(value) << value.error().ToString();
      EXPECT_EQ(*value, "now");
    }
  });
}

TEST_P(StoreTest, RejectsOversizedRequests) {
  const auto store = job_.Connect(0);
  EXPECT_EQ(store->Set(std::string(kMaxStoreKeyBytes + 1, 'k'), "").code(),
            StatusCode::kInvalidArgument);
  EXPECT_EQ(store->Set("k", std::string(kMaxStoreValueBytes + 1, 'v')).code(),
            StatusCode::kInvalidArgument);
  EXPECT_EQ(store->Rendezvous(0, 1, std::string(kMaxStoreValueBytes + 1, 't'), In(seconds(1)))
                .error()
                .code(),
            StatusCode::kInvalidArgument);
  EXPECT_OK(store->Set(std::string(kMaxStoreKeyBytes, 'k'), ""));
}

TEST_P(StoreTest, ConcurrentCallsAreSerialized) {
  const auto store = job_.Connect(0);
  OnThreads(4, [&](int thread) {
    for (int i = 0; i < 50; ++i) {
      const std::string key = fmt::format("{}-{}", thread, i);
      EXPECT_OK(store->Set(key, key));
      EXPECT_EQ(*store->Get(key, In(seconds(20))), key);
    }
  });
}

TEST_P(StoreTest, TimeoutNamesTheMissingRank) {
  std::latch connected(3);
  OnThreads(4, [&](int rank) {
    if (rank == 2) return;
    const auto store = job_.Connect(rank);
    connected.arrive_and_wait();
    // Rank 0 times out first, while the others are still waiting.
    const auto result = store->Rendezvous(rank, 4, "", In(milliseconds(rank == 0 ? 1500 : 2000)));
    ASSERT_FALSE(result);
    EXPECT_EQ(result.error().code(), StatusCode::kTimeout);
    EXPECT_NE(result.error().message().find("missing 2"), std::string::npos)
        << result.error().message();
  });
}

TEST_P(StoreTest, GetTimeoutNamesTheKey) {
  const auto store = job_.Connect(0);
  const auto value = store->Get("never", In(milliseconds(50)));
  ASSERT_FALSE(value);
  EXPECT_EQ(value.error().code(), StatusCode::kTimeout);
  EXPECT_NE(value.error().message().find("the key 'never' was not set"), std::string::npos);
  EXPECT_OK(store->Set("after", "it"));  // the connection is still usable
}

TEST_P(StoreTest, TimedOutRankMayRetry) {
  const auto first = job_.Connect(0);
  EXPECT_FALSE(first->Rendezvous(0, 2, "early", In(milliseconds(30))));
  { job_.Connect(1)->Rendezvous(1, 2, "gone", In(milliseconds(30))).value_or(RendezvousResult{}); }
  OnThreads(2, [&](int rank) {
    const auto store = job_.Connect(rank);
    const auto result = store->Rendezvous(rank, 2, fmt::format("late {}", rank), In(seconds(20)));
    ASSERT_TRUE(result) << result.error().ToString();
    EXPECT_EQ(result->payloads, (std::vector<std::string>{"late 0", "late 1"}));
  });
}

TEST_P(StoreTest, DuplicateRankFailsAllWithBothAddresses) {
  OnThreads(2, [&](int) {
    const auto store = job_.Connect(1);
    const auto result = store->Rendezvous(1, 2, "", In(seconds(20)));
    ASSERT_FALSE(result);
    EXPECT_EQ(result.error().code(), StatusCode::kMismatch);
    EXPECT_NE(result.error().message().find("claimed by two processes: one at 127.0.0.1:"),
              std::string::npos)
        << result.error().message();
  });
  // A late rank gets the error too.
  const auto result = job_.Connect(0)->Rendezvous(0, 2, "", In(seconds(20)));
  ASSERT_FALSE(result);
  EXPECT_EQ(result.error().code(), StatusCode::kMismatch);
}

TEST_P(StoreTest, UnauthenticatedConnectionsDoNotDelayRanks) {
  // If the store waited for this handshake, the ranks would time out.
  const UniqueFd stalled = StallAfterHello(
      job_.address(), {.security_mode = GetParam(), .credentials = SampleCredentials()});
  std::vector<UniqueFd> connections;
  for (int i = 0; i < 200; ++i) {
    connections.push_back(ConnectUnauthenticated(job_.address()));
    const std::string_view request = i % 3 == 0   ? "GET / HTTP/1.1\r\nHost: store\r\n\r\n"
                                     : i % 3 == 1 ? "\x16\x03\x01\x02\x00\x01"
                                                  : "";
    send(connections.back().get(), request.data(), request.size(), MSG_NOSIGNAL);
  }
  OnThreads(4, [&](int rank) {
    const auto store = job_.Connect(rank);
    ASSERT_NE(store, nullptr);
    const auto result = store->Rendezvous(rank, 4, "", In(seconds(20)));
    EXPECT_TRUE(result) << result.error().ToString();
  });
  for (const UniqueFd& connection : connections) EXPECT_TRUE(AwaitClose(connection.get()));
}

TEST_P(StoreTest, ProtocolViolationDropsOnlyThatClient) {
  const Handshake::Options options{.security_mode = GetParam(), .credentials = SampleCredentials()};
  Result<Channel> channel =
      Handshake::Run(ConnectUnauthenticated(job_.address()), options, In(seconds(20)));
  ASSERT_TRUE(channel) << channel.error().ToString();
  const std::array<std::byte, 8> length{std::byte{0xff}, std::byte{0xff}, std::byte{0xff}};
  ASSERT_TRUE(channel->Write(length));
  EXPECT_TRUE(*channel->Flush());
  EXPECT_TRUE(AwaitClose(channel->fd()));
  EXPECT_TRUE(job_.Connect(0)->Rendezvous(0, 1, "", In(seconds(20))));
}

TEST_P(StoreTest, WrongKeyIsRejected) {
  const auto store = ConnectToStore(job_.address().ToString(), 0, SampleCredentials(8), GetParam(),
                                    In(seconds(20)));
  ASSERT_FALSE(store);
  EXPECT_EQ(store.error().code(), StatusCode::kPeerFailed);
  EXPECT_NE(store.error().message().find("the store at 127.0.0.1:"), std::string::npos);
}

TEST_P(StoreTest, ShutdownFailsWaitingClients) {
  std::latch connected(3);
  std::vector<std::jthread> ranks;
  for (int rank = 0; rank < 3; ++rank) {
    ranks.emplace_back([&, rank] {
      const auto store = job_.Connect(rank);
      connected.count_down();
      const auto result =
          rank < 2
              ? store->Rendezvous(rank, 4, "", In(seconds(60)))
              : store->Get("never", In(seconds(60))).map([](auto&&) { return RendezvousResult{}; });
      ASSERT_FALSE(result);
      EXPECT_EQ(result.error().code(), StatusCode::kPeerFailed);
      EXPECT_NE(result.error().message().find(job_.address().ToString()), std::string::npos)
          << result.error().message();
      const auto again = store->Get("never", In(seconds(60)));
      ASSERT_FALSE(again);
      EXPECT_EQ(again.error().code(), StatusCode::kPeerFailed);
    });
  }
  connected.wait();
  job_.Stop();
}

TEST_P(StoreTest, ClientReconnectsToARestartedStore) {
  const auto store = job_.Connect(0);
  EXPECT_OK(store->Set("key", "old"));
  job_.Stop();
  job_.Start(job_.address());
  EXPECT_OK(store->Set("key", "new"));
  EXPECT_EQ(*store->Get("key", In(seconds(20))), "new");
}

TEST(StoreServer, RejectsWildcardAddress) {
  for (const char* wildcard : {"0.0.0.0:0", "[::]:0"}) {
    const auto server = StoreServer::Start(*SocketAddress::Parse(wildcard), SampleCredentials());
    ASSERT_FALSE(server);
    EXPECT_EQ(server.error().code(), StatusCode::kInvalidArgument);
  }
}

TEST(StoreServer, ConnectErrorNamesTheAddressOnce) {
  Result<TcpListener> listener = ListenAt(Loopback());
  const SocketAddress address = listener->address();
  { const TcpListener closed = std::move(*listener); }
  const auto store = ConnectToStore(address.ToString(), 0, SampleCredentials(),
                                    SecurityMode::kChecksum, In(milliseconds(100)));
  ASSERT_FALSE(store);
  EXPECT_TRUE(store.error().message().starts_with("the store at " + address.ToString()))
      << store.error().message();
  EXPECT_EQ(store.error().message().find(address.ToString()),
            store.error().message().rfind(address.ToString()));
}

}  // namespace
}  // namespace hora
