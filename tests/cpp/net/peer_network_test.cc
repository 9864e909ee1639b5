#include "hora/net/peer_network.h"

#include <gtest/gtest.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <array>
#include <atomic>
#include <condition_variable>
#include <latch>
#include <mutex>

#include "hora/base/format.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"
#include "support/loopback.h"

namespace hora {
namespace {

using std::chrono::milliseconds;
using std::chrono::seconds;

constexpr ChannelId kControl{.kind = ChannelId::Kind::kControl};
constexpr ChannelId kHeartbeat{.kind = ChannelId::Kind::kHeartbeat};

struct SecurityModes {
  SecurityMode control;
  SecurityMode data;
  const char* name;
};

// One network per rank, all in this process.
class PeerNetworkTest : public ::testing::TestWithParam<SecurityModes> {
 protected:
  void Open(int size) {
    for (int rank = 0; rank < size; ++rank) networks_.push_back(OpenOne(rank));
    for (const auto& network : networks_) addresses_.push_back(network->address());
  }
  std::unique_ptr<PeerNetwork> OpenOne(int rank) const {
    auto network = PeerNetwork::Open({.rank = rank,
                                      .bind = Loopback(),
                                      .credentials = SampleCredentials(),
                                      .control = GetParam().control,
                                      .data = GetParam().data});
    EXPECT_TRUE(network) << network.error().ToString();
    return network ? std::move(*network) : nullptr;
  }
  void BeginAll(std::uint64_t generation = 5) {
    for (const auto& network : networks_) network->Begin(generation, addresses_);
  }
  PeerNetwork& operator[](int rank) { return *networks_[static_cast<std::size_t>(rank)]; }

  std::vector<std::unique_ptr<PeerNetwork>> networks_;
  std::vector<SocketAddress> addresses_;
};

INSTANTIATE_TEST_SUITE_P(
    Settings, PeerNetworkTest,
    ::testing::Values(SecurityModes{SecurityMode::kMac, SecurityMode::kChecksum, "MacAndChecksum"},
                      SecurityModes{SecurityMode::kTls, SecurityMode::kChecksum, "TlsAndChecksum"},
                      SecurityModes{SecurityMode::kTls, SecurityMode::kTls, "Tls"}),
    [](const auto& param) { return std::string(param.param.name); });

void SendByte(Channel& channel, char value) {
  const auto byte = std::as_bytes(std::span(&value, 1));
  const auto taken = channel.Write(byte);
  ASSERT_TRUE(taken) << taken.error().ToString();
  ASSERT_EQ(*taken, 1u);
  ASSERT_TRUE(*channel.Flush());
}

// Returns the next byte, or 0 after 20 s or if the connection is closed.
char ReceiveByte(Channel& channel) {
  for (const TimePoint deadline = In(seconds(20));;) {
    char value = 0;
    const auto got = channel.Read(std::as_writable_bytes(std::span(&value, 1)));
    if (!got) return 0;
    if (*got == 1) return value;
    if (!AwaitSocket(channel.fd(), POLLIN, deadline)) return 0;
  }
}

void ExpectByteExchange(Result<Channel>& channel, int self, int peer) {
  ASSERT_TRUE(channel) << channel.error().ToString();
  SendByte(*channel, static_cast<char>('a' + self));
  EXPECT_EQ(ReceiveByte(*channel), 'a' + peer);
}

TEST_P(PeerNetworkTest, FourRanksConnectEveryChannelId) {
  constexpr int kRanks = 4;
  Open(kRanks);
  std::vector<ChannelId> channel_ids{kControl, kHeartbeat, {ChannelId::Kind::kControl, 0, 0, 3}};
  for (std::uint8_t lane = 0; lane < 2; ++lane) {
    for (std::uint16_t stripe = 0; stripe < 2; ++stripe) {
      channel_ids.push_back({ChannelId::Kind::kData, lane, stripe, 0});
    }
  }
  OnThreads(kRanks, [&](int rank) {
    PeerNetwork& network = (*this)[rank];
    network.Begin(5, addresses_);
    // Each rank uses a different order, so some channels arrive before they are requested.
    std::vector<Channel> channels;
    for (std::size_t i = 0; i < channel_ids.size(); ++i) {
      const ChannelId& channel_id =
          channel_ids[(i + static_cast<std::size_t>(rank) * 2) % channel_ids.size()];
      for (int step = 1; step < kRanks; ++step) {
        const int peer = (rank + step) % kRanks;
        auto channel = network.Connect(peer, channel_id, In(seconds(20)));
        ASSERT_TRUE(channel) << channel.error().ToString();
        EXPECT_EQ(channel->security_mode(),
                  channel_id.kind == ChannelId::Kind::kData ? GetParam().data : GetParam().control);
        SendByte(*channel, static_cast<char>('a' + rank));
        channels.push_back(std::move(*channel));
      }
    }
    std::size_t next = 0;
    for (std::size_t i = 0; i < channel_ids.size(); ++i) {
      for (int step = 1; step < kRanks; ++step) {
        EXPECT_EQ(ReceiveByte(channels[next++]), 'a' + (rank + step) % kRanks);
      }
    }
  });
}

TEST_P(PeerNetworkTest, ManyThreadsConnectAtOnce) {
  Open(2);
  BeginAll();
  OnThreads(16, [&](int thread) {
    const int rank = thread % 2;
    const ChannelId channel_id{ChannelId::Kind::kData, static_cast<std::uint8_t>(thread / 2), 0, 0};
    for (int round = 0; round < 5; ++round) {
      auto channel = (*this)[rank].Connect(1 - rank, channel_id, In(seconds(20)));
      ExpectByteExchange(channel, rank, 1 - rank);
      if (rank == 1) {
        SendByte(*channel, 'x');
      } else {
        EXPECT_EQ(ReceiveByte(*channel), 'x');  // both close together
      }
    }
  });
}

TEST_P(PeerNetworkTest, DialerWaitsForAPeerThatHasNotBegun) {
  Open(2);
  networks_[1]->Begin(5, addresses_);
  std::latch dialing(1);
  std::jthread late([&] {
    dialing.wait();
    networks_[0]->Begin(5, addresses_);
    auto channel = networks_[0]->Connect(1, kControl, In(seconds(20)));
    ExpectByteExchange(channel, 0, 1);
  });
  const auto early = networks_[1]->Connect(0, kControl, In(milliseconds(50)));
  ASSERT_FALSE(early);
  EXPECT_EQ(early.error().code(), StatusCode::kTimeout);
  dialing.count_down();
  auto channel = networks_[1]->Connect(0, kControl, In(seconds(20)));
  ExpectByteExchange(channel, 1, 0);
}

TEST_P(PeerNetworkTest, StaleGenerationIsRejectedByBothEnds) {
  Open(2);
  networks_[0]->Begin(6, addresses_);
  networks_[1]->Begin(5, addresses_);
  const auto stale = networks_[1]->Connect(0, kControl, In(seconds(20)));
  ASSERT_FALSE(stale);
  EXPECT_EQ(stale.error().code(), StatusCode::kPeerFailed);
  EXPECT_NE(
      stale.error().message().find("the peer is in generation 6, but this process is still in 5"),
      std::string::npos)
      << stale.error().message();
  EXPECT_FALSE(networks_[0]->Connect(1, kControl, In(milliseconds(10))));
}

TEST_P(PeerNetworkTest, AbandonedConnectionIsReplacedByTheNext) {
  Open(2);
  BeginAll();
  { EXPECT_TRUE(networks_[1]->Connect(0, kControl, In(seconds(20)))); }  // and closes it
  auto second = networks_[1]->Connect(0, kControl, In(seconds(20)));
  auto channel = networks_[0]->Connect(1, kControl, In(seconds(20)));
  ASSERT_TRUE(second && channel);
  SendByte(*second, '2');
  EXPECT_EQ(ReceiveByte(*channel), '2');
}

TEST_P(PeerNetworkTest, ClosedConnectionIsNotReturned) {
  Open(2);
  BeginAll();
  { EXPECT_TRUE(networks_[1]->Connect(0, kControl, In(seconds(20)))); }
  const auto channel = networks_[0]->Connect(1, kControl, In(milliseconds(100)));
  ASSERT_FALSE(channel);
  EXPECT_EQ(channel.error().code(), StatusCode::kTimeout);
  EXPECT_NE(channel.error().message().find("rank 0 has no control channel to rank 1 at 127.0.0.1"),
            std::string::npos)
      << channel.error().message();
}

TEST_P(PeerNetworkTest, DeadPeerFailsImmediatelyWithItsAddress) {
  Open(2);
  BeginAll();
  networks_[0].reset();
  const auto channel = networks_[1]->Connect(0, kHeartbeat, In(seconds(60)));
  ASSERT_FALSE(channel);
  EXPECT_EQ(channel.error().code(), StatusCode::kPeerFailed);
  EXPECT_TRUE(channel.error().message().starts_with(
      fmt::format("rank 1 has no heartbeat channel to rank 0 at {}: connection refused",
                  addresses_[0].ToString())))
      << channel.error().message();
}

TEST_P(PeerNetworkTest, WrongRankAtTheAddressIsAnError) {
  Open(3);
  std::swap(addresses_[0], addresses_[1]);
  BeginAll();
  const auto channel = networks_[2]->Connect(0, kControl, In(seconds(20)));
  ASSERT_FALSE(channel);
  EXPECT_EQ(
      channel.error().message(),
      fmt::format("rank 2 has no control channel to rank 0 at {}: rank 1 listens there instead",
                  addresses_[0].ToString()));
}

TEST_P(PeerNetworkTest, UnauthenticatedConnectionsDoNotDelayRanks) {
  Open(2);
  BeginAll();
  std::vector<UniqueFd> unauthenticated;
  for (int i = 0; i < 100; ++i) {
    Result<UniqueFd> socket = Dial(addresses_[0], In(seconds(20)));
    ASSERT_TRUE(socket);
    const std::string_view request = i % 2 == 0 ? "GET / HTTP/1.1\r\n\r\n" : std::string_view();
    send(socket->get(), request.data(), request.size(), MSG_NOSIGNAL);
    unauthenticated.push_back(std::move(*socket));
  }
  const Handshake::Options other{.security_mode = GetParam().control,
                                 .credentials = SampleCredentials(9),
                                 .self = {.rank = 1, .generation = 5, .channel_id = kControl}};
  EXPECT_FALSE(Handshake::Run(*Dial(addresses_[0], In(seconds(20))), other, In(seconds(20))));
  const TimePoint began = SteadyClock::Instance().Now();
  OnThreads(2, [&](int rank) {
    auto channel = (*this)[rank].Connect(1 - rank, kControl, In(seconds(20)));
    ExpectByteExchange(channel, rank, 1 - rank);
  });
  EXPECT_LT(SteadyClock::Instance().Now() - began, kHandshakeTimeout);
}

TEST_P(PeerNetworkTest, PeerCannotDowngradeTheSecurityMode) {
  if (GetParam().control == GetParam().data) GTEST_SKIP() << "both planes use the same mode";
  Open(2);
  BeginAll();
  const Handshake::Options weaker{.security_mode = GetParam().data,
                                  .credentials = SampleCredentials(),
                                  .self = {.rank = 1, .generation = 5, .channel_id = kControl}};
  Result<Channel> channel =
      Handshake::Run(*Dial(addresses_[0], In(seconds(20))), weaker, In(seconds(20)));
  ASSERT_TRUE(channel) << channel.error().ToString();
  EXPECT_EQ(ReceiveByte(*channel), 'P');
  EXPECT_EQ(ReceiveByte(*channel), 0);
}

class PeerNetworkThread : public ::testing::Test {
 protected:
  void SetUp() override {
    auto network = PeerNetwork::Open(
        {.bind = Loopback(), .credentials = SampleCredentials(), .control = SecurityMode::kMac});
    ASSERT_TRUE(network) << network.error().ToString();
    network_ = std::move(*network);
    ASSERT_EQ(pipe(pipe_.data()), 0);
  }
  void TearDown() override {
    for (const int end : pipe_) close(end);
  }
  void Put() const { EXPECT_EQ(write(pipe_[1], "!", 1), 1); }
  void Get() const {
    char byte = 0;
    EXPECT_EQ(read(pipe_[0], &byte, 1), 1);
  }
  // Waits until the counter reaches `count`. Returns false after 20 s.
  bool AwaitCount(int count) {
    std::unique_lock lock(mutex_);
    return counted_.wait_until(lock, In(seconds(20)), [&] { return count_ >= count; });
  }
  void Count() {
    {
      const std::lock_guard lock(mutex_);
      ++count_;
    }
    counted_.notify_all();
  }
  int count() {
    const std::lock_guard lock(mutex_);
    return count_;
  }

  std::unique_ptr<PeerNetwork> network_;
  std::array<int, 2> pipe_{};
  std::mutex mutex_;
  std::condition_variable counted_;
  int count_ = 0;
};

TEST_F(PeerNetworkThread, WatchIsDisabledUntilRearmed) {
  network_->Watch(pipe_[0], [this] { Count(); });
  Put();
  ASSERT_TRUE(AwaitCount(1));
  Put();  // the descriptor stays readable
  // The callback of a second descriptor proves that the thread has polled again.
  std::array<int, 2> other{};
  ASSERT_EQ(pipe(other.data()), 0);
  network_->Watch(other[0], [this] { Count(); });
  EXPECT_EQ(write(other[1], "!", 1), 1);
  ASSERT_TRUE(AwaitCount(2));
  network_->Unwatch(other[0]);
  EXPECT_EQ(count(), 2);
  network_->Rearm(pipe_[0]);
  EXPECT_TRUE(AwaitCount(3));
  network_->Unwatch(pipe_[0]);
  network_->Rearm(pipe_[0]);  // has no effect
  for (const int end : other) close(end);
}

TEST_F(PeerNetworkThread, UnwatchWaitsForTheCall) {
  std::atomic<bool> inside{false};
  std::atomic<bool> left{false};
  for (int round = 0; round < 200; ++round) {
    left = false;
    network_->Watch(pipe_[0], [&] {
      inside = true;
      Count();
      inside = false;
      left = true;
    });
    Put();
    if (round % 2 == 0) {
      ASSERT_TRUE(AwaitCount(1));
    }
    network_->Unwatch(pipe_[0]);
    EXPECT_FALSE(inside);
    Get();
  }
}

TEST_F(PeerNetworkThread, TicksUntilDestroyed) {
  network_->Tick(milliseconds(1), [this] { Count(); });
  EXPECT_TRUE(AwaitCount(5));
  network_.reset();
  const int last = count();
  EXPECT_GE(last, 5);
  EXPECT_EQ(count(), last);
}

TEST_F(PeerNetworkThread, ForkedChildClosesTheListener) {
  Result<UniqueFd> unauthenticated = Dial(network_->address(), In(seconds(20)));
  ASSERT_TRUE(unauthenticated);
  const SocketAddress address = network_->address();
  const pid_t child = fork();
  if (child == 0) {
    network_->CloseInForkedChild();
    Put();
    pause();
    _exit(0);
  }
  Get();
  network_.reset();
  // The connection would succeed if the child still held the listener.
  EXPECT_FALSE(Dial(address, In(milliseconds(500))));
  kill(child, SIGKILL);
  EXPECT_EQ(waitpid(child, nullptr, 0), child);
}

}  // namespace
}  // namespace hora
