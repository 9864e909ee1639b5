#include "hora/net/transport/tcp_transport.h"

#include <gtest/gtest.h>
#include <linux/filter.h>
#include <malloc.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <condition_variable>
#include <deque>
#include <filesystem>
#include <map>
#include <mutex>
#include <optional>
#include <ranges>
#include <set>

#include "hora/base/format.h"
#include "hora/base/wait.h"
#include "hora/kernels/packing/packing.h"
#include "hora/net/acceptor.h"
#include "hora/net/secure/handshake.h"
#include "hora/net/socket/io.h"
#include "hora/net/socket/tcp_socket.h"
#include "hora/net/transport/connector.h"
#include "hora/net/transport/frame.h"
#include "support/listen_at.h"
#include "support/loopback.h"
#include "support/paused_page.h"
#include "support/random_bytes.h"
#include "support/reset_connection.h"
#include "support/stalled_handshake.h"
#include "support/status_assertions.h"

namespace hora {
namespace tcp_transport_test {

using std::chrono::milliseconds;
using std::chrono::seconds;
using Bytes = std::vector<std::byte>;
using Kind = TransportFrame::Kind;

constexpr std::size_t kMiB = 1u << 20;
constexpr MessageTag kTag{.operation = 1};
constexpr MessageTag kOtherTag{.operation = 2};

ByteStream Over(Bytes& bytes) { return ByteStream({std::span(bytes)}); }

ByteStream InSegments(Bytes& bytes, Random& random, std::size_t longest) {
  std::vector<std::span<std::byte>> segments;
  for (std::span<std::byte> rest(bytes); !rest.empty();) {
    segments.push_back(rest.first(std::min<std::size_t>(rest.size(), random() % (longest + 1))));
    rest = rest.subspan(segments.back().size());
  }
  return ByteStream(std::move(segments));
}

std::ptrdiff_t CountDescriptors() {
  return std::distance(std::filesystem::directory_iterator("/proc/self/fd"), {});
}

// An endpoint whose completions and failures a test can wait for.
class Port {
 public:
  Port(TcpTransport& transport, std::uint64_t context, bool is_control = false)
      : endpoint_(transport.Open({.context = context,
                                  .is_control = is_control,
                                  .wake = [this] { Record([&] { ++wakes_; }); },
                                  .on_peer_failure =
                                      [this](int peer, const Status& cause) {
                                        Record([&] { failures_.emplace_back(peer, cause); });
                                      }})) {}

  Endpoint* operator->() { return endpoint_.get(); }

  // These methods return the id to wait for.
  std::uint64_t Send(int peer, const MessageTag& tag, ByteStream bytes) {
    endpoint_->Send(peer, tag, std::move(bytes), ++last_id_);
    endpoint_->Flush();
    return last_id_;
  }
  std::uint64_t SendBorrowed(int peer, const MessageTag& tag, ByteStream bytes) {
    endpoint_->SendBorrowed(peer, tag, std::move(bytes), ++last_id_);
    endpoint_->Flush();
    return last_id_;
  }
  std::uint64_t Receive(int peer, const MessageTag& tag, ByteStream into) {
    endpoint_->Receive(peer, tag, std::move(into), ++last_id_);
    endpoint_->Flush();
    return last_id_;
  }
  std::uint64_t Receive(int peer, const MessageTag& tag) {
    endpoint_->ReceiveAnySize(peer, tag, ++last_id_);
    endpoint_->Flush();
    return last_id_;
  }

  bool IsDone(std::uint64_t id) {
    std::vector<Completion> taken;
    endpoint_->TakeCompletions(taken);
    for (Completion& each : taken) EXPECT_TRUE(done_.emplace(each.id, std::move(each)).second);
    return done_.contains(id);
  }
  Completion Await(std::uint64_t id) {
    if (AwaitTrue([&] { return IsDone(id); })) return std::move(done_[id]);
    return {.status = {StatusCode::kTimeout, "the test got no completion"}};
  }
  void ExpectOk(std::uint64_t id) { EXPECT_EQ(Await(id).status.ToString(), Status().ToString()); }
  Bytes AwaitPayload(int peer, const MessageTag& tag) {
    Completion completion = Await(Receive(peer, tag));
    EXPECT_OK(completion.status);
    return std::move(completion.payload);
  }
  bool AwaitWakes(int count) {
    return AwaitTrue([&] { return wakes_ >= count; });
  }
  std::vector<std::pair<int, Status>> AwaitFailures(std::size_t count) {
    EXPECT_TRUE(AwaitTrue([&] { return failures_.size() >= count; }));
    const std::lock_guard lock(mutex_);
    return failures_;
  }

 private:
  void Record(const std::function<void()>& change) {
    const std::lock_guard lock(mutex_);
    change();
    changed_.notify_all();
  }
  bool AwaitTrue(const std::function<bool()>& condition) {
    std::unique_lock lock(mutex_);
    return changed_.wait_until(lock, In(seconds(60)), condition);
  }

  std::mutex mutex_;
  std::condition_variable changed_;
  int wakes_ = 0;
  std::vector<std::pair<int, Status>> failures_;
  std::map<std::uint64_t, Completion> done_;
  std::uint64_t last_id_ = 0;
  std::unique_ptr<Endpoint> endpoint_;
};

// Returns once the rank of `to` has read all announcements that the rank of `from` has made.
void Synchronize(Port& from, int from_rank, Port& to, int to_rank) {
  constexpr MessageTag kMarker{.operation = ~std::uint64_t{0}};
  const std::uint64_t received = to.Receive(from_rank, kMarker);
  from.ExpectOk(from.Send(to_rank, kMarker, {}));
  to.ExpectOk(received);
}

struct Setting {
  const char* name;
  SecurityMode control;
  SecurityMode data;
  bool shares_memory = false;
  bool is_wide = false;  // two interfaces
  int threads = 1;       // in use from the first burst, however slow the machine is
};

// One transport per rank, all in this process.
class TcpTransportTest : public ::testing::TestWithParam<Setting> {
 protected:
  TcpTransportTest() {
    options_ = {.bind = {Loopback()},
                .credentials = SampleCredentials(),
                .control = GetParam().control,
                .data = GetParam().data,
                .refusal_timeout = milliseconds(50),
                .striping = {.round_trip = {}, .parallel_lead = 0}};
    if (GetParam().is_wide) options_.bind.push_back(*SocketAddress::Parse("127.0.0.2:0"));
  }

  // For tests that stop a transfer halfway. PausedTransferTest does that with further threads.
  void KeepTransfersOnThePollingThread() {
    options_.striping.parallel_burst_bytes = 64 * kMiB;
    options_.striping.parallel_lead = 1;
  }

  void Listen(int count) {
    for (int i = 0; i < count; ++i) {
      options_.rank = static_cast<int>(transports_.size());
      transports_.push_back(TcpTransport::Listen(options_).value());
      addresses_.push_back(transports_.back()->addresses());
      transports_.back()->UseThreads(GetParam().threads);
    }
  }
  void Start(int size) {
    Listen(size);
    struct alignas(64) Outbox {
      std::byte bytes[TcpTransport::kOutboxBytes];
    };
    const auto memory = std::make_shared<std::vector<Outbox>>(GetParam().shares_memory ? size : 0);
    SharedOutboxes outboxes{.owner = memory};
    for (Outbox& outbox : *memory) outboxes.by_local_rank.emplace_back(outbox.bytes);
    for (const auto& transport : transports_) {
      transport->Begin(5, addresses_);
      if (GetParam().shares_memory) transport->UseSharedMemory(outboxes);
    }
  }
  TcpTransport& Rank(int rank) { return *transports_[static_cast<std::size_t>(rank)]; }

  // Connects to rank 0 as rank 1 without a transport, and returns the channel and the reply.
  std::pair<Channel, char> DialAsRank1(SecurityMode mode, const ChannelId& channel_id) {
    const Handshake::Options options{
        .security_mode = mode,
        .credentials = SampleCredentials(),
        .self = {.rank = 1, .generation = 5, .channel_id = channel_id}};
    Channel channel =
        Handshake::Run(Dial(addresses_[0][0], In(seconds(20))).value(), options, In(seconds(20)))
            .value();
    char reply = 0;
    while (channel.Read(std::as_writable_bytes(std::span(&reply, 1))).value() == 0) {
      if (!AwaitSocket(channel.fd(), POLLIN, In(seconds(20)))) break;
    }
    return {std::move(channel), reply};
  }
  Channel ConnectAsRank1(bool is_control = false, std::uint16_t stripe = 0) {
    const bool is_separate = is_control && GetParam().control != GetParam().data;
    auto [channel, reply] =
        DialAsRank1(is_control ? GetParam().control : GetParam().data,
                    {.kind = is_separate ? ChannelId::Kind::kControl : ChannelId::Kind::kData,
                     .stripe = stripe});
    EXPECT_EQ(reply, 'W');
    return std::move(channel);
  }
  // Replaces the primary connection, and asks for the bytes from `position` on.
  Channel ResumeAsRank1(std::uint64_t position) {
    Channel channel =
        DialAsRank1(GetParam().data, {.kind = ChannelId::Kind::kData, .resumes = true}).first;
    const FrameHeader header = EncodeTransportFrame({.kind = Kind::kResume, .value = position});
    EXPECT_EQ(channel.Write(header).value(), header.size());
    return channel;
  }

  TcpTransportOptions options_;
  std::vector<std::shared_ptr<TcpTransport>> transports_;
  std::vector<std::vector<SocketAddress>> addresses_;
};

void WriteFrame(Channel& channel, const TransportFrame& frame, const Bytes& payload = {}) {
  const FrameHeader header = EncodeTransportFrame(frame);
  Bytes bytes(header.size() + payload.size());
  std::ranges::copy(payload, std::ranges::copy(header, bytes.begin()).out);
  ASSERT_EQ(channel.Write(bytes).value(), bytes.size());
  ASSERT_TRUE(channel.Flush().value());
}

std::string NameOfSetting(const ::testing::TestParamInfo<Setting>& tested) {
  return tested.param.name;
}

// CTest label: tsan-ci
INSTANTIATE_TEST_SUITE_P(Settings, TcpTransportTest,
                         ::testing::Values(Setting{"TlsAndChecksum", SecurityMode::kTls,
                                                   SecurityMode::kChecksum}),
                         NameOfSetting);
// CTest label: tsan-ci
INSTANTIATE_TEST_SUITE_P(Threads, TcpTransportTest,
                         ::testing::Values(Setting{.name = "Tls",
                                                   .control = SecurityMode::kTls,
                                                   .data = SecurityMode::kTls,
                                                   .threads = 4},
                                           Setting{.name = "Checksum",
                                                   .control = SecurityMode::kTls,
                                                   .data = SecurityMode::kChecksum,
                                                   .threads = 4}),
                         NameOfSetting);
INSTANTIATE_TEST_SUITE_P(
    OtherSettings, TcpTransportTest,
    ::testing::Values(Setting{"SharedMemory", SecurityMode::kTls, SecurityMode::kChecksum, true},
                      Setting{"Wide", SecurityMode::kTls, SecurityMode::kTls, false, true}),
    NameOfSetting);
INSTANTIATE_TEST_SUITE_P(SettingsExtended, TcpTransportTest,
                         ::testing::Values(Setting{"Tls", SecurityMode::kTls, SecurityMode::kTls},
                                           Setting{"WideWithThreads", SecurityMode::kTls,
                                                   SecurityMode::kTls, false, true, 2}),
                         NameOfSetting);

// CTest label: tsan-ci
TEST_P(TcpTransportTest, MessagesOfEverySizeArrive) {
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1);
  for (const std::size_t size :
       {std::size_t{0}, std::size_t{1}, kMaxInlineBytes, kMaxInlineBytes + 1, kChunkBytes,
        kChunkBytes + 1, 3 * kMiB, std::size_t{kEagerCredit + 1}}) {
    for (Bytes sent : {RandomBytes(size, size), RandomFloatBytes(size, size)}) {
      Bytes got(size);
      const std::uint64_t receive = b.Receive(0, kTag, Over(got));
      a.ExpectOk(a.Send(1, kTag, Over(sent)));
      const Completion completion = b.Await(receive);
      EXPECT_OK(completion.status);
      EXPECT_EQ(completion.peer, 0);
      EXPECT_EQ(completion.message_bytes, size);
      EXPECT_TRUE(got == sent) << size;
    }
  }
}

TEST_P(TcpTransportTest, ZerosAreSentOnlyOnRequest) {
  for (const bool omits_zeros : {true, false}) {
    transports_.clear();
    addresses_.clear();
    options_.omits_zeros = omits_zeros;
    Start(2);
    Port a(Rank(0), 1), b(Rank(1), 1);
    std::size_t total = 0;
    for (const std::size_t size : {kMaxInlineBytes / 8, kMaxInlineBytes, kChunkBytes + 1, kMiB}) {
      Bytes sent(size), got(size, std::byte{0xff});
      sent[size / 2] = std::byte{0x80};
      a.ExpectOk(a.Send(1, kTag, Over(sent)));
      b.ExpectOk(b.Receive(0, kTag, Over(got)));
      EXPECT_TRUE(got == sent) << size;
      total += size;
    }
    const std::uint64_t received = Rank(1).Received().at(0).bytes;
    if (!omits_zeros) {
      EXPECT_EQ(received, total);
    } else if (!GetParam().shares_memory) {
      EXPECT_LT(received, total / 100);
    }
  }
}

TEST_P(TcpTransportTest, FloatsShrinkBetweenHostsUnlessZerosAreSent) {
  for (const bool omits_zeros : {true, false}) {
    transports_.clear();
    addresses_.clear();
    options_.omits_zeros = omits_zeros;
    Start(2);
    Port a(Rank(0), 1), b(Rank(1), 1);
    const bool packs = omits_zeros && !GetParam().shares_memory && FastPacking() == Packing::kAll;
    std::uint64_t before = 0;
    const auto share_of = [&](Bytes sent) {
      a.ExpectOk(a.SendBorrowed(1, kTag, Over(sent)));
      EXPECT_TRUE(b.AwaitPayload(0, kTag) == sent);
      a->Cancel(kTag.operation);
      const std::uint64_t total = Rank(1).Received().at(0).bytes;
      return static_cast<double>(total - std::exchange(before, total)) /
             static_cast<double>(sent.size());
    };
    EXPECT_EQ(share_of(RandomFloatBytes(kMaxInlineBytes / 4)), 1);  // too short to gain time
    for (const std::size_t size : {kMaxInlineBytes / 2, kMiB}) {
      EXPECT_NEAR(share_of(RandomFloatBytes(size)), packs ? 0.88 : 1, 0.01) << size;
      EXPECT_NEAR(share_of(RandomFloatBytes(size, 1, 2)), packs ? 0.76 : 1, 0.01) << size;
      EXPECT_EQ(share_of(RandomBytes(size)), 1) << size;
    }
  }
}

// CTest label: tsan-ci
TEST_P(TcpTransportTest, MessagesWaitForTheirContextAndMatchInOrder) {
  Start(2);
  Port a(Rank(0), 1, /*is_control=*/true);
  std::vector<Bytes> sent{RandomBytes(kMiB, 1), RandomBytes(5, 2), RandomBytes(9, 3)};
  a.ExpectOk(a.Send(1, kTag, Over(sent[0])));
  a.ExpectOk(a.Send(1, kOtherTag, Over(sent[1])));
  a.ExpectOk(a.Send(1, kTag, Over(sent[2])));
  Port b(Rank(1), 1, /*is_control=*/true);
  EXPECT_TRUE(b.AwaitPayload(0, kOtherTag) == sent[1]);
  EXPECT_TRUE(b.AwaitPayload(0, kTag) == sent[0]);
  EXPECT_TRUE(b.AwaitPayload(0, kTag) == sent[2]);
}

TEST_P(TcpTransportTest, WrongSizeIsAMismatchThatLeavesTheBufferUnchanged) {
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1);
  for (const std::size_t size : {std::size_t{8}, kMiB, std::size_t{kEagerCredit + 1}}) {
    Bytes sent(size, std::byte{1}), got(16);
    const std::uint64_t send = a.Send(1, kTag, Over(sent));
    const Completion completion = b.Await(b.Receive(0, kTag, Over(got)));
    EXPECT_EQ(completion.status.code(), StatusCode::kMismatch);
    EXPECT_EQ(completion.message_bytes, size);
    EXPECT_EQ(got, Bytes(16));
    a.ExpectOk(send);
  }
}

TEST_P(TcpTransportTest, UnreadMessagesHoldUpOnlyTheirOwnContext) {
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1), other_a(Rank(0), 2), other_b(Rank(1), 2);
  Bytes sent = RandomBytes(5 * kMiB);
  std::vector<std::uint64_t> sends;
  for (int i = 0; i < 5; ++i) sends.push_back(a.Send(1, kTag, Over(sent)));
  a.ExpectOk(sends[2]);
  other_a.ExpectOk(other_a.Send(1, kTag, Over(sent)));
  EXPECT_TRUE(other_b.AwaitPayload(0, kTag) == sent);
  Synchronize(other_b, 1, other_a, 0);
  EXPECT_FALSE(a.IsDone(sends[3]));
  for (int i = 0; i < 5; ++i) EXPECT_TRUE(b.AwaitPayload(0, kTag) == sent);
  a.ExpectOk(sends[4]);
  a.ExpectOk(a.Send(1, kTag, Over(sent)));  // the credit is back
}

// Without credit, a send is only an offer, and needs the receiver's reply.
TEST_P(TcpTransportTest, ReceivedMessagesReturnTheirCredit) {
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1);
  Bytes sent(16u << 10);
  for (std::uint64_t total = 0; total < kEagerCredit + kMiB; total += sent.size()) {
    const std::uint64_t receive = b.Receive(0, kTag);
    a.ExpectOk(a.Send(1, kTag, Over(sent)));
    b.ExpectOk(receive);
  }
  const Transport::PollingScope stops_rank_1(&Rank(1));
  a.ExpectOk(a.Send(1, kTag, Over(sent)));
}

TEST_P(TcpTransportTest, SmallMessageOvertakesALargeTransferOfAnotherContext) {
  KeepTransfersOnThePollingThread();
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1), other_a(Rank(0), 2), other_b(Rank(1), 2);
  Synchronize(a, 0, b, 1);
  const Transport::PollingScope polls_0(&Rank(0)), polls_1(&Rank(1));
  Bytes large(15 * kMiB), large_got(large.size()), small(kChunkBytes);
  const std::uint64_t large_receive = b.Receive(0, kTag, Over(large_got));
  const std::uint64_t small_receive = other_b.Receive(0, kTag);
  a.Send(1, kTag, Over(large));
  other_a.Send(1, kTag, Over(small));
  const auto poll_until = [&](Port& port, std::uint64_t id) {
    for (const TimePoint deadline = In(seconds(60)); !port.IsDone(id) && Now() < deadline;) {
      const bool has_progressed = Rank(0).Progress();
      if (!Rank(1).Progress() && !has_progressed) YieldCore();
    }
    port.ExpectOk(id);
  };
  poll_until(other_b, small_receive);
  EXPECT_FALSE(b.IsDone(large_receive));
  poll_until(b, large_receive);
}

// CTest label: tsan-ci
TEST_P(TcpTransportTest, CanceledSendIsNeverDeliveredInPart) {
  KeepTransfersOnThePollingThread();
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1);
  Synchronize(a, 0, b, 1);
  Bytes got(12 * kMiB), second = RandomFloatBytes(got.size(), 2);
  const std::uint64_t receive = b.Receive(0, kTag, Over(got));
  {
    // Rank 1 does not read, so the socket fills in the middle of a chunk.
    const Transport::PollingScope polls_0(&Rank(0)), polls_1(&Rank(1));
    Bytes first = RandomFloatBytes(got.size(), 1);
    const std::uint64_t send = a.Send(1, kTag, Over(first));
    for (int i = 0; i < 8; ++i) Rank(0).Progress();
    ASSERT_FALSE(a.IsDone(send));
    a->Cancel(kTag.operation);
    std::ranges::fill(first, std::byte{2});
  }
  a.ExpectOk(a.Send(1, kTag, Over(second)));
  b.ExpectOk(receive);
  EXPECT_TRUE(got == second);
}

// CTest label: tsan-ci
TEST_P(TcpTransportTest, CanceledReceiveFreesItsMemoryAndLosesNoMessage) {
  KeepTransfersOnThePollingThread();
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1);
  Synchronize(a, 0, b, 1);
  Bytes sent = RandomFloatBytes(12 * kMiB), got(sent.size());
  const std::uint64_t receive = b.Receive(0, kTag, Over(got));
  {
    const Transport::PollingScope polls_1(&Rank(1));
    a.Send(1, kTag, Over(sent));
    // Reading `got` instead would race with a transfer that the transport's thread has begun.
    const auto has_begun = [&] {
      return std::ranges::any_of(Rank(1).Received(),
                                 [](const LinkTotals& link) { return link.bytes > 1024; });
    };
    for (const TimePoint deadline = In(seconds(60)); !has_begun() && Now() < deadline;) {
      Rank(1).Progress();
    }
    ASSERT_FALSE(b.IsDone(receive));
    b->Cancel(kTag.operation);
    EXPECT_FALSE(got == Bytes(got.size()));
    std::ranges::fill(got, std::byte{0});
  }
  EXPECT_TRUE(b.AwaitPayload(0, kTag) == sent);
  EXPECT_TRUE(got == Bytes(got.size()));
}

// These tests pause a thread while it packs or unpacks a chunk from rank 0 for rank 1.
class PausedTransferTest : public TcpTransportTest {};

// CTest label: tsan-ci
INSTANTIATE_TEST_SUITE_P(Settings, PausedTransferTest,
                         ::testing::Values(Setting{"OneThread", SecurityMode::kTls,
                                                   SecurityMode::kTls},
                                           Setting{"Threads", SecurityMode::kTls,
                                                   SecurityMode::kChecksum, false, false, 4}),
                         NameOfSetting);

// CTest label: tsan-ci
TEST_P(PausedTransferTest, HoldsUpOnlyItsConnectionAndItsCancellation) {
  Start(3);
  Port a(Rank(0), 1), b(Rank(1), 1), c(Rank(2), 1);
  Synchronize(a, 0, b, 1);
  Bytes paused = RandomFloatBytes(kChunkBytes, 1), other = RandomFloatBytes(3 * kMiB, 2);
  PausedPage page(paused.data());
  const std::jthread sender([&] {
    a->Send(1, kTag, Over(paused), /*id=*/0);
    a->Flush();
  });
  ASSERT_TRUE(page.AwaitThread());

  const std::uint64_t send = a.SendBorrowed(2, kOtherTag, Over(other));
  const std::uint64_t receive = c.Receive(0, kOtherTag);
  // The paused thread may be the one that watches the sockets, so this one polls.
  EXPECT_TRUE(Eventually([&] { return !Rank(0).Progress() && a.IsDone(send); }));
  EXPECT_TRUE(c.Await(receive).payload == other);
  a->Cancel(kOtherTag.operation);
  EXPECT_TRUE(page.IsAwaitedBy([&] { a->Cancel(kTag.operation); }));
}

// CTest label: tsan-ci
TEST_P(PausedTransferTest, UnpackingHoldsUpOnlyItsConnectionAndItsCancellation) {
  // The chunk of zeros arrives with its header, and the other one in a read of its own.
  for (Bytes sent : {Bytes(kChunkBytes), RandomFloatBytes(kChunkBytes)}) {
    transports_.clear();
    addresses_.clear();
    Start(3);
    Port a(Rank(0), 1), b(Rank(1), 1), c(Rank(2), 1);
    Synchronize(a, 0, b, 1);
    Synchronize(c, 2, b, 1);
    Bytes paused(sent.size()), other = RandomFloatBytes(kMiB, 2);
    PausedPage page(paused.data());
    b.Receive(0, kTag, Over(paused));
    a.ExpectOk(a.Send(1, kTag, Over(sent)));
    ASSERT_TRUE(page.AwaitThread());

    c.Send(1, kOtherTag, Over(other));
    const std::uint64_t receive = b.Receive(2, kOtherTag);
    EXPECT_TRUE(Eventually([&] { return !Rank(1).Progress() && b.IsDone(receive); }));
    EXPECT_TRUE(b.Await(receive).payload == other);
    EXPECT_TRUE(page.IsAwaitedBy([&] { b->Cancel(kTag.operation); }));
    EXPECT_TRUE(b.AwaitPayload(0, kTag) == sent);
  }
}

// CTest label: tsan-ci
TEST_P(PausedTransferTest, FlushedMessageOutlastsItsEndpoint) {
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1), other_b(Rank(1), 2);
  std::optional<Port> other_a(std::in_place, Rank(0), 2);
  Synchronize(a, 0, b, 1);
  Bytes paused = RandomFloatBytes(kMaxInlineBytes + 1), last = RandomBytes(100);
  PausedPage page(paused.data());
  const std::jthread sender([&] {
    a->Send(1, kTag, Over(paused), /*id=*/0);
    a->Flush();
  });
  ASSERT_TRUE(page.AwaitThread());
  other_a->Send(1, kTag, Over(last));
  page.IsAwaitedBy([&] { other_a.reset(); });
  EXPECT_EQ(other_b.AwaitPayload(0, kTag), last);
  EXPECT_TRUE(b.AwaitPayload(0, kTag) == paused);
}

TEST_P(PausedTransferTest, SmallMessageOvertakesTheChunksOnTheStripes) {
  Listen(2);
  Rank(0).Begin(5, addresses_);
  Port port(Rank(0), 1), other(Rank(0), 2);
  std::vector<Channel> channels;
  channels.push_back(ConnectAsRank1());
  for (std::uint16_t stripe = 1; stripe <= 6; ++stripe) {  // a message confirms each stripe
    channels.push_back(ConnectAsRank1(/*is_control=*/false, stripe));
    WriteFrame(channels[0],
               {.kind = Kind::kEager, .context = 1, .message = stripe, .value = 1, .tag = kTag});
    WriteFrame(channels.back(), {.kind = Kind::kChunk, .length = 1, .message = stripe}, Bytes(1));
    port.ExpectOk(port.Receive(1, kTag));
  }
  Bytes large = RandomFloatBytes(4 * kMiB), small = RandomBytes(100);
  {
    PausedPage page(large.data());
    const std::jthread sender([&] {
      port->Send(1, kTag, Over(large), /*id=*/0);
      port->Flush();
    });
    ASSERT_TRUE(page.AwaitThread());
    const std::uint64_t send = other.Send(1, kTag, Over(small));
    EXPECT_TRUE(Eventually([&] { return !Rank(0).Progress() && other.IsDone(send); }));
    page.Resume();
  }
  port->Cancel(kTag.operation);
  for (Channel& channel : channels) WriteFrame(channel, {.kind = Kind::kGoodbye});
  Rank(0).Close(seconds(60));
}

// Makes the connections of this process lose all packets, as behind a firewall that has forgotten
// them. With `includes_listeners`, new connections fail too, as if the peers had frozen.
void DropPackets(bool includes_listeners) {
  sock_filter drop = BPF_STMT(BPF_RET | BPF_K, 0);
  const sock_fprog program{.len = 1, .filter = &drop};
  for (int fd = 3; fd < 256; ++fd) {
    int listens = 0;
    socklen_t size = sizeof(listens);
    // ThreadSanitizer would report a race with the owner's creation of the descriptor.
    if (syscall(SYS_getsockopt, fd, SOL_SOCKET, SO_ACCEPTCONN, &listens, &size) != 0) continue;
    if (listens ? !includes_listeners : !PeerName(fd).starts_with("127.")) continue;
    syscall(SYS_setsockopt, fd, SOL_SOCKET, SO_ATTACH_FILTER, &program, sizeof(program));
  }
}

// CTest label: tsan-ci
TEST_P(TcpTransportTest, TransferSurvivesAnOutageOfItsConnections) {
  options_.silence_warning = milliseconds(400);  // determines how often the connections are checked
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1);
  Bytes sent = RandomMixedBytes(6 * kMiB, 1);
  for (const bool has_outage : {false, true}) {
    const std::uint64_t receive = b.Receive(0, kTag);
    if (has_outage) DropPackets(/*includes_listeners=*/false);
    a.ExpectOk(a.SendBorrowed(1, kTag, Over(sent)));
    EXPECT_TRUE(b.Await(receive).payload == sent);
    a->Cancel(kTag.operation);
    if (!has_outage) Synchronize(b, 1, a, 0);
  }
}

const Setting kTlsWithThreads{
    .name = "Threads", .control = SecurityMode::kTls, .data = SecurityMode::kTls, .threads = 4};

class FirstBurstTest : public TcpTransportTest {};
INSTANTIATE_TEST_SUITE_P(Settings, FirstBurstTest, ::testing::Values(kTlsWithThreads),
                         NameOfSetting);

// The socket takes the first chunk without blocking, as the queues of a slow link take a burst.
TEST_P(FirstBurstTest, OpensNoConnectionsIfItIsOnlyQueued) {
  options_.striping = {.parallel_burst_bytes = 64 * kKiB, .parallel_lead = 1};
  options_.silence_warning = seconds(600);  // no repair replaces the stalled connection
  Start(3);
  Bytes sent = RandomBytes(2 * kMiB);
  Port a(Rank(0), 1), b(Rank(1), 1), c(Rank(2), 1);
  a.ExpectOk(a.Send(1, kOtherTag, {}));  // only one end dials, so no handshake is left over
  b.ExpectOk(b.Receive(0, kOtherTag));
  DropPackets(/*includes_listeners=*/false);
  const std::ptrdiff_t before = CountDescriptors();
  a.Send(1, kTag, Over(sent));
  a.ExpectOk(a.Send(2, kOtherTag, {}));  // this dial follows those of any stripes
  c.ExpectOk(c.Receive(0, kOtherTag));
  EXPECT_EQ(CountDescriptors() - before, 2);
  for (const auto& transport : transports_) transport->Close(/*timeout=*/{});
}

// A slow link also delivers a few chunks in time, while the thread waits for a core.
TEST_P(FirstBurstTest, OpensNoConnectionsIfItIsShort) {
  options_.striping = {.parallel_burst_bytes = 64 * kKiB};
  Start(3);
  Bytes sent = RandomBytes(4 * kChunkBytes);
  Port a(Rank(0), 1), b(Rank(1), 1), c(Rank(2), 1);
  a.ExpectOk(a.Send(1, kOtherTag, {}));
  b.ExpectOk(b.Receive(0, kOtherTag));
  const std::ptrdiff_t before = CountDescriptors();
  const std::uint64_t receive = b.Receive(0, kTag);
  a.ExpectOk(a.Send(1, kTag, Over(sent)));
  EXPECT_TRUE(b.Await(receive).payload == sent);
  a.ExpectOk(a.Send(2, kOtherTag, {}));
  c.ExpectOk(c.Receive(0, kOtherTag));
  EXPECT_EQ(CountDescriptors() - before, 2);
}

// CTest label: tsan-ci
TEST_P(TcpTransportTest, PeerThatFreezesDuringATransferFailsIt) {
  options_.heartbeat = seconds(1);
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1);
  Bytes sent = RandomBytes(kEagerCredit), got(sent.size());
  const std::uint64_t first = b.Receive(0, kTag, Over(got));
  a.ExpectOk(a.Send(1, kTag, Over(sent)));
  b.ExpectOk(first);
  const std::uint64_t send = a.SendBorrowed(1, kTag, Over(sent));
  const std::uint64_t receive = b.Receive(0, kTag, Over(got));
  DropPackets(/*includes_listeners=*/true);
  // The first transfer may have finished, but the second cannot.
  const std::uint64_t lost_send = a.SendBorrowed(1, kTag, Over(sent));
  const std::uint64_t lost_receive = b.Receive(0, kOtherTag);
  EXPECT_EQ(a.Await(lost_send).status.code(), StatusCode::kPeerFailed);
  EXPECT_EQ(b.Await(lost_receive).status.code(), StatusCode::kPeerFailed);
  EXPECT_TRUE(a.IsDone(send) && b.IsDone(receive));
}

// CTest label: tsan-ci
TEST_P(TcpTransportTest, RetiredOperationsAndClosedContextsDropTheirMessages) {
  Start(2);
  Port a(Rank(0), 1);
  std::optional<Port> b(std::in_place, Rank(1), 1);
  Bytes large(kEagerCredit + 1), medium(6 * kMiB);
  const std::uint64_t present = a.Send(1, kTag, Over(large));
  Synchronize(a, 0, *b, 1);
  (*b)->Retire(kTag.operation + 1);
  a.ExpectOk(present);
  for (int i = 0; i < 4; ++i) a.ExpectOk(a.Send(1, kTag, Over(medium)));
  const std::uint64_t kept = a.Send(1, kOtherTag, Over(large));
  Synchronize(a, 0, *b, 1);
  Synchronize(*b, 1, a, 0);
  EXPECT_FALSE(a.IsDone(kept));
  b.reset();
  a.ExpectOk(kept);
  for (int i = 0; i < 4; ++i) a.ExpectOk(a.Send(1, kOtherTag, Over(medium)));
}

TEST_P(TcpTransportTest, ContextsShareOneConnectionPerPeerAndSecurityMode) {
  constexpr int kRanks = 6;
  Start(kRanks);
  const std::ptrdiff_t before = CountDescriptors();
  OnThreads(kRanks, [&](int rank) {
    for (std::uint64_t context = 0; context < 10; ++context) {
      Port port(Rank(rank), context, /*is_control=*/context % 2 == 0);
      std::vector<std::uint64_t> ids;
      for (int step = 1; step < kRanks; ++step) {  // both ends of every pair dial
        ids.push_back(port.Send((rank + step) % kRanks, kTag, {}));
        ids.push_back(port.Receive((rank + step) % kRanks, kTag));
      }
      for (const std::uint64_t id : ids) port.ExpectOk(id);
    }
  });
  const int expected = kRanks * (kRanks - 1) * (GetParam().control == GetParam().data ? 1 : 2);
  // The dials that have lost may still be closing.
  for (const TimePoint deadline = In(seconds(20));
       CountDescriptors() - before > expected && Now() < deadline;) {
    YieldCore();
  }
  EXPECT_EQ(CountDescriptors() - before, expected);
}

TEST_P(TcpTransportTest, LongBurstOpensStripesWithinTheBudget) {
  constexpr int kRanks = 6;
  Start(kRanks);
  const std::ptrdiff_t before = CountDescriptors();
  const int stripes = std::min(6 * (kRanks - 1), 24 + 4 * (GetParam().threads - 1));
  const int expected = 2 * (kRanks - 1 + (GetParam().shares_memory ? 0 : stripes));
  Port root(Rank(0), 1);
  Bytes sent = RandomBytes(4 * kMiB);
  for (int rank = 1; rank < kRanks; ++rank) {
    Port port(Rank(rank), 1);
    const std::uint64_t send = root.Send(rank, kTag, Over(sent));
    EXPECT_TRUE(port.AwaitPayload(0, kTag) == sent);
    root.ExpectOk(send);
  }
  for (const TimePoint deadline = In(seconds(20));
       CountDescriptors() - before != expected && Now() < deadline;) {
    YieldCore();
  }
  EXPECT_EQ(CountDescriptors() - before, expected);
}

// `hora status` divides these bytes by their time, which must give the rate of the link.
TEST_P(TcpTransportTest, ReceivedBytesAreThoseOnTheWire) {
  if (GetParam().shares_memory) return;
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1);
  // Like a gradient under autocast, of which one half is unused.
  Bytes sent = RandomBytes(4 * kMiB);
  for (std::size_t i = 0; i < sent.size(); ++i) {
    if (i % 4 < 2 || i >= sent.size() / 2) sent[i] = std::byte{0};
  }
  a.ExpectOk(a.Send(1, kTag, Over(sent)));
  EXPECT_TRUE(b.AwaitPayload(0, kTag) == sent);
  const std::uint64_t reported = Rank(1).Received().at(0).bytes;
  std::uint64_t acknowledged = 0;
  EXPECT_TRUE(Eventually([&] {
    acknowledged = 0;
    for (int fd = 3; fd < 256; ++fd) {
      if (PeerName(fd).starts_with("127.")) acknowledged += SendTotalsOf(fd).acknowledged_bytes;
    }
    return acknowledged >= reported;
  }));
  EXPECT_LT(acknowledged, reported + reported / 20);  // headers and handshakes
}

// Returns both ends of each connection between the ranks of this process.
std::set<std::string> ListConnections() {
  std::set<std::string> ends;
  for (int fd = 3; fd < 256; ++fd) {
    const std::string peer = PeerName(fd);
    if (peer.starts_with("127.")) ends.insert(LocalAddressOf(fd).ToString() + " " + peer);
  }
  return ends;
}

// Rank 0 has a budget of four stripes, which one link can use up. The others have enough.
class ScarceStripesTest : public TcpTransportTest {
 protected:
  static constexpr std::size_t kStripes = 4;

  void StartWithPeers(int peers) {
    options_.striping = {.round_trip = Duration::max(),
                         .parallel_lead = 0,
                         .budget = static_cast<int>(kStripes) - 4 * (GetParam().threads - 1),
                         .half_life_bytes = 4 * kMiB,
                         .retry_bytes = kMiB};
    Listen(1);
    options_.striping.budget = 24;
    Start(peers);
    for (const auto& transport : transports_) ports_.emplace_back(*transport, 1);
  }
  // The message is too short for the further stripes of a long burst.
  void Transfer(
      int from, int to, const std::function<void()>& disturb = [] {}) {
    Bytes sent = RandomFloatBytes(2 * kMiB, ++messages_), got(sent.size());
    const std::uint64_t receive = ports_[to].Receive(from, kTag, Over(got));
    const std::uint64_t send = ports_[from].Send(to, kTag, Over(sent));
    disturb();
    ports_[from].ExpectOk(send);
    ports_[to].ExpectOk(receive);
    EXPECT_TRUE(got == sent);
  }
  // Calls `transfer` until one link has kStripes new stripes, and no other stripe is open.
  bool MovesAllStripes(const std::function<void()>& transfer) {
    const std::set<std::string> before = ListConnections();
    const auto is_new = [&](const std::string& end) { return !before.contains(end); };
    return Eventually([&] {
      transfer();
      const std::set<std::string> ends = ListConnections();
      return HasFailure() || (ends.size() == 2 * (ports_.size() - 1 + kStripes) &&
                              std::cmp_equal(std::ranges::count_if(ends, is_new), 2 * kStripes));
    });
  }

  std::deque<Port> ports_;
  std::uint64_t messages_ = 0;
};
INSTANTIATE_TEST_SUITE_P(Settings, ScarceStripesTest, ::testing::Values(kTlsWithThreads),
                         NameOfSetting);

// CTest label: tsan-ci
TEST_P(ScarceStripesTest, StripesMoveToThePeerThatHasTheTraffic) {
  StartWithPeers(2);
  for (const int peer : {1, 2}) Synchronize(ports_[0], 0, ports_[peer], peer);
  EXPECT_TRUE(MovesAllStripes([&] { Transfer(0, 1); }));
  EXPECT_TRUE(MovesAllStripes([&] { Transfer(0, 2); }));
  // Rank 0 only receives, so it rejects the first dials of rank 1, and admits later ones.
  EXPECT_TRUE(MovesAllStripes([&] { Transfer(1, 0); }));
  EXPECT_TRUE(MovesAllStripes([&] { Transfer(2, 0); }));
}

// CTest label: tsan-ci
TEST_P(ScarceStripesTest, MovingStripesLosesNoChunkDuringResets) {
  StartWithPeers(3);
  SCOPED_TRACE(fmt::format("--gtest_random_seed={}", GTEST_FLAG_GET(random_seed)));
  Random random(static_cast<std::uint64_t>(GTEST_FLAG_GET(random_seed)));
  Bytes chunks = RandomMixedBytes(3 * kChunkBytes, 1);
  for (int round = 0; round < 36 && !HasFailure(); ++round) {
    // The previous peer still has chunks in both directions while the next one takes its stripes.
    const int peer = 1 + round / 4 % 3, previous = 1 + (peer + 1) % 3;
    const std::uint64_t down = ports_[0].Send(previous, kOtherTag, Over(chunks));
    const std::uint64_t up = ports_[previous].Send(0, kOtherTag, Over(chunks));
    for (const auto& [from, to] : {std::pair(0, peer), std::pair(peer, 0)}) {
      Transfer(from, to, [&] { ResetAConnection(random); });
    }
    EXPECT_TRUE(ports_[previous].AwaitPayload(0, kOtherTag) == chunks);
    EXPECT_TRUE(ports_[0].AwaitPayload(previous, kOtherTag) == chunks);
    ports_[0].ExpectOk(down);
    ports_[previous].ExpectOk(up);
  }
  // No stripe is left half closed, and the budget has lost none.
  EXPECT_TRUE(Eventually([&] {
    Transfer(0, 1);
    return HasFailure() || ListConnections().size() == 2 * (3 + kStripes);
  }));
}

TEST_P(TcpTransportTest, ChunkThatOvertakesItsAnnouncementWaits) {
  Start(2);
  Port port(Rank(0), 1);
  Channel primary = ConnectAsRank1(), stripe = ConnectAsRank1(false, 1);
  const Bytes sent = RandomBytes(100);
  WriteFrame(stripe, {.kind = Kind::kChunk, .length = 100, .message = 2}, sent);
  WriteFrame(primary, {.kind = Kind::kInline, .context = 1, .message = 1, .tag = kOtherTag});
  port.ExpectOk(port.Receive(1, kOtherTag));
  WriteFrame(primary,
             {.kind = Kind::kEager, .context = 1, .message = 2, .value = 100, .tag = kTag});
  EXPECT_EQ(port.AwaitPayload(1, kTag), sent);
}

Bytes ReadExactly(Channel& channel, std::size_t size) {
  Bytes bytes(size);
  for (std::span<std::byte> rest(bytes); !rest.empty();) {
    if (!channel.HasUnread() && !AwaitSocket(channel.fd(), POLLIN, In(seconds(60)))) break;
    rest = rest.subspan(channel.Read(rest).value());
  }
  return bytes;
}

// Skips the other frames, which must have no payload.
Bytes ReadChunk(Channel& channel) {
  for (;;) {
    const Bytes header = ReadExactly(channel, kFrameHeaderBytes);
    const TransportFrame frame =
        DecodeTransportFrame(std::span(header).first<kFrameHeaderBytes>()).value();
    if (frame.kind == Kind::kChunk) return ReadExactly(channel, frame.length);
  }
}

// CTest label: tsan-ci
TEST_P(TcpTransportTest, BorrowedMemoryIsCopiedOnlyWhenItsOperationEnds) {
  Listen(2);
  Rank(0).Begin(5, addresses_);
  Channel first = ConnectAsRank1();
  const Bytes before = RandomBytes(100'000, 1), after = RandomBytes(100'000, 2);
  // The memory of an operation that has not ended must outlive its port.
  Bytes canceled = before, closed = before, running = before, later = before;
  const auto send = [&](Port& from, const MessageTag& tag, Bytes& bytes) {
    const std::uint64_t id = from.SendBorrowed(1, tag, Over(bytes));
    EXPECT_TRUE(ReadChunk(first) == before);
    from.ExpectOk(id);
  };
  Port port(Rank(0), 1);
  send(port, kOtherTag, running);
  send(port, kTag, canceled);
  port->Cancel(kTag.operation);
  {
    Port closing(Rank(0), 2);
    send(closing, kOtherTag, closed);
  }
  for (Bytes* bytes : {&canceled, &closed, &running}) std::ranges::copy(after, bytes->begin());
  Rank(0).Received();  // takes the transport's lock, which orders these writes before its reads

  Channel second = ResumeAsRank1(0);
  EXPECT_TRUE(ReadChunk(second) == after);
  EXPECT_TRUE(ReadChunk(second) == before);
  EXPECT_TRUE(ReadChunk(second) == before);

  // Without TLS, a connection that has been repaired no longer borrows.
  const std::uint64_t id = port.SendBorrowed(1, kOtherTag, Over(later));
  EXPECT_TRUE(ReadChunk(second) == before);
  port.ExpectOk(id);
  std::ranges::copy(before, running.begin());
  std::ranges::copy(after, later.begin());
  Rank(0).Received();
  const bool borrows = GetParam().data == SecurityMode::kTls;
  Channel third = ResumeAsRank1(0);
  EXPECT_TRUE(ReadChunk(third) == (borrows ? before : after));
  for (int i = 0; i < 2; ++i) EXPECT_TRUE(ReadChunk(third) == before);
  EXPECT_TRUE(ReadChunk(third) == (borrows ? after : before));
  WriteFrame(third, {.kind = Kind::kGoodbye});
}

// CTest label: tsan-ci
TEST_P(TcpTransportTest, ResetInsideAChunkResendsItsBorrowedAndCopiedSegments) {
  Listen(2);
  Rank(0).Begin(5, addresses_);
  std::optional<Channel> first = ConnectAsRank1();
  const Bytes original = RandomBytes(150'000);
  Bytes sent = original;
  std::vector<std::span<std::byte>> segments;
  std::span<std::byte> rest(sent);
  for (const std::size_t bytes : {1000u, 60'000u, 2000u, 3000u, 80'000u, 4000u}) {
    segments.push_back(rest.first(bytes));
    rest = rest.subspan(bytes);
  }
  Port port(Rank(0), 1);
  const std::uint64_t id = port.SendBorrowed(1, kTag, ByteStream(segments));
  const std::size_t headers = 2 * kFrameHeaderBytes;
  ReadExactly(*first, headers + 30'000);
  port.ExpectOk(id);
  // The changed bytes show which segments the log has borrowed.
  Bytes expected = original;
  for (const std::span<std::byte> segment : segments) {
    segment[0] = ~segment[0];
    if (segment.size() >= 60'000) expected[segment.data() - sent.data()] = segment[0];
  }
  Rank(0).Received();
  first->ResetOnClose();
  first.reset();

  Channel second = ResumeAsRank1(headers);
  ReadExactly(second, kFrameHeaderBytes);  // kResume
  EXPECT_TRUE(ReadExactly(second, sent.size()) == expected);
  WriteFrame(second, {.kind = Kind::kGoodbye});
}

Bytes Packed(Bytes bytes) {
  ByteStream stream = Over(bytes);
  Bytes packed(bytes.size());
  packed.resize(PackBytes(stream, packed, Packing::kAll).value());
  return packed;
}

// CTest label: tsan-ci
TEST_P(TcpTransportTest, PackedChunkThatAResetInterruptsIsReceivedAgain) {
  Listen(2);
  Rank(0).Begin(5, addresses_);
  std::optional<Channel> first = ConnectAsRank1();
  Port port(Rank(0), 1);
  const Bytes sent = RandomFloatBytes(30'000), packed = Packed(sent);
  WriteFrame(*first,
             {.kind = Kind::kEager, .context = 1, .message = 1, .value = sent.size(), .tag = kTag});
  // One record carries a marker, the header and the start of the payload.
  const FrameHeader header = EncodeTransportFrame(ChunkFrame(1, 0, sent.size(), packed.size()));
  Bytes start(header.begin(), header.end());
  start.insert(start.end(), packed.begin(), packed.begin() + 1000);
  WriteFrame(*first, {.kind = Kind::kInline, .context = 1, .message = 2, .tag = kOtherTag}, start);
  port.ExpectOk(port.Receive(1, kOtherTag));
  first->ResetOnClose();
  first.reset();

  Channel second = ResumeAsRank1(0);
  const FrameHeader resume =
      EncodeTransportFrame({.kind = Kind::kResume, .value = 3 * kFrameHeaderBytes});
  EXPECT_TRUE(std::ranges::equal(ReadExactly(second, kFrameHeaderBytes), resume));
  ASSERT_EQ(second.Write(packed).value(), packed.size());
  WriteFrame(second, {.kind = Kind::kGoodbye});
  EXPECT_TRUE(port.AwaitPayload(1, kTag) == sent);
}

TEST_P(TcpTransportTest, InvalidPackedChunkFailsThePeer) {
  Start(2);
  Channel channel = ConnectAsRank1();
  Port port(Rank(0), 1);
  constexpr std::size_t kBytes = 30'000;
  Bytes packed = Packed(RandomFloatBytes(kBytes));
  packed.pop_back();
  WriteFrame(channel,
             {.kind = Kind::kEager, .context = 1, .message = 1, .value = kBytes, .tag = kTag});
  WriteFrame(channel, ChunkFrame(1, 0, kBytes, packed.size()), packed);
  const Status status = port.Await(port.Receive(1, kTag)).status;
  EXPECT_EQ(status.code(), StatusCode::kPeerFailed);
  EXPECT_NE(status.message().find("invalid packed bytes"), std::string::npos) << status.message();
}

// Returns the low watermark of the socket of this process that is connected to `channel`.
int LowWatermarkAtPeerOf(const Channel& channel) {
  int bytes = 0;
  for (int fd = 3; fd < 256; ++fd) {
    socklen_t size = sizeof(bytes);
    if (PeerName(fd) != LocalAddressOf(channel.fd()).ToString()) continue;
    getsockopt(fd, SOL_SOCKET, SO_RCVLOWAT, &bytes, &size);
  }
  return bytes;
}

TEST_P(TcpTransportTest, ReceiverSleepsUntilTheRestOfAChunkHasArrived) {
  constexpr std::size_t kBytes = 30'000, kFirstBytes = 1000;
  Start(2);
  Port port(Rank(0), 1);
  Channel channel = ConnectAsRank1();
  const Bytes sent = RandomBytes(kBytes);
  const auto rest = std::span(sent).subspan(kFirstBytes);
  WriteFrame(channel,
             {.kind = Kind::kInline, .context = 1, .message = 1, .value = kBytes, .tag = kTag},
             Bytes(sent.begin(), sent.begin() + kFirstBytes));
  const auto missing = static_cast<int>(rest.size() - channel.MaxIncompleteBytes());
  const TimePoint deadline = In(seconds(20));
  while (LowWatermarkAtPeerOf(channel) != missing && Now() < deadline) YieldCore();
  EXPECT_EQ(LowWatermarkAtPeerOf(channel), missing);

  ASSERT_EQ(channel.Write(rest).value(), rest.size());
  ASSERT_TRUE(channel.Flush().value());
  EXPECT_TRUE(port.AwaitPayload(1, kTag) == sent);
  WriteFrame(channel, {.kind = Kind::kInline, .context = 1, .message = 2, .tag = kOtherTag});
  port.ExpectOk(port.Receive(1, kOtherTag));
}

// CTest label: tsan-ci
TEST_P(TcpTransportTest, CloseDeliversSentMessagesAndThenReportsShutDown) {
  Start(2);
  Port b(Rank(1), 1), control_b(Rank(1), 2, /*is_control=*/true);
  Bytes sent = RandomBytes(10 * kMiB);
  {
    Port a(Rank(0), 1), control_a(Rank(0), 2, /*is_control=*/true);
    control_b->Watch(0);
    Synchronize(control_a, 0, control_b, 1);
    const std::uint64_t send = a.Send(1, kTag, Over(sent));
    const std::uint64_t receive = a.Receive(1, kTag);
    Rank(0).Close(seconds(60));
    a.ExpectOk(send);
    EXPECT_EQ(a.Await(receive).status.code(), StatusCode::kShutDown);
    EXPECT_EQ(a.Await(a.Send(1, kTag, {})).status.code(), StatusCode::kShutDown);
  }
  EXPECT_EQ(b.Await(b.Receive(0, kOtherTag)).status.code(), StatusCode::kShutDown);
  EXPECT_EQ(control_b.Await(control_b.Receive(0, kTag)).status.code(), StatusCode::kShutDown);
  EXPECT_TRUE(b.AwaitPayload(0, kTag) == sent);
  EXPECT_EQ(b.Await(b.Send(0, kTag, {})).status.code(), StatusCode::kShutDown);
  EXPECT_TRUE(control_b.AwaitFailures(0).empty());
}

TEST_P(TcpTransportTest, PassiveReceiveLearnsOfAShutDownFromTheControlPlane) {
  Start(2);
  const auto passive = Rank(1).Open({.context = 1, .is_passive = true});
  passive->ReceiveAnySize(0, kTag, 1);
  Port a(Rank(0), 2, /*is_control=*/true), b(Rank(1), 2, /*is_control=*/true);
  Synchronize(a, 0, b, 1);
  Rank(0).Close(seconds(60));
  EXPECT_EQ(b.Await(b.Receive(0, kTag)).status.code(), StatusCode::kShutDown);
  std::vector<Completion> completions;
  passive->TakeCompletions(completions);
  ASSERT_EQ(completions.size(), 1u);
  EXPECT_EQ(completions[0].status.code(), StatusCode::kShutDown);
}

// CTest label: tsan-ci
TEST_P(TcpTransportTest, DisconnectedPeerFailsButItsMessagesRemain) {
  Start(2);
  Port port(Rank(0), 1);
  std::optional<Channel> control = ConnectAsRank1(/*is_control=*/true), data;
  if (GetParam().control != GetParam().data) data = ConnectAsRank1();
  port->Watch(1);
  const Bytes sent = RandomBytes(10);
  WriteFrame(data ? *data : *control,
             {.kind = Kind::kInline, .context = 1, .message = 1, .value = 10, .tag = kTag}, sent);
  const std::uint64_t pending = port.Receive(1, kOtherTag);
  transports_[1].reset();
  shutdown(control->fd(), SHUT_WR);  // a close with unread data would be a reset
  const Status status = port.Await(pending).status;
  EXPECT_EQ(status.code(), StatusCode::kPeerFailed);
  EXPECT_TRUE(status.message().starts_with("disconnected: 127.0.0.")) << status.message();
  EXPECT_EQ(port.AwaitPayload(1, kTag), sent);
  EXPECT_EQ(port.AwaitFailures(1), (std::vector{std::pair(1, status)}));
  Port late(Rank(0), 2);
  late->Watch(1);
  EXPECT_EQ(late.AwaitFailures(1), (std::vector{std::pair(1, status)}));
}

TEST_P(TcpTransportTest, ConnectionThatEndsWhileBothRanksRunIsReplaced) {
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1);
  a.ExpectOk(a.Send(1, kTag, {}));  // only one end dials, so no handshake is left over
  b.ExpectOk(b.Receive(0, kTag));
  const auto is_dialed = [&](int fd) {
    return std::ranges::count(addresses_[1], PeerName(fd), &SocketAddress::ToString) > 0;
  };
  const auto descriptors = std::views::iota(3, 256);
  const auto dialed = std::ranges::find_if(descriptors, is_dialed);
  ASSERT_TRUE(dialed != descriptors.end());
  shutdown(*dialed, SHUT_RDWR);  // like a proxy, ends the stream at both ends without a reset
  Bytes sent = RandomBytes(1000);
  const std::uint64_t send = b.Send(0, kTag, Over(sent));
  EXPECT_EQ(a.AwaitPayload(1, kTag), sent);
  b.ExpectOk(send);
}

// The sender keeps a copy of all bytes that the receiver has not acknowledged.
TEST_P(TcpTransportTest, CopyForRepairsStaysSmallInAOneWayStream) {
  const auto allocated = [] {
    const auto info = mallinfo2();
    return info.uordblks + info.hblkhd;
  };
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1);
  for (const std::size_t size : {kMaxInlineBytes / 4, kChunkBytes}) {
    Bytes sent = RandomFloatBytes(size), got(size);
    const std::size_t before = allocated();
    for (std::size_t total = 0; total < 48 * kMiB; total += size) {
      const std::uint64_t receive = b.Receive(0, kTag, Over(got));
      a.ExpectOk(a.Send(1, kTag, Over(sent)));
      b.ExpectOk(receive);
      // Send only writes. While the transport's thread waits for a core, no other thread would read
      // the acknowledgments, and the copy would grow to kEagerCredit.
      Rank(0).Progress();
    }
    EXPECT_LT(allocated(), before + 16 * kMiB) << size;
  }
}

TEST_P(TcpTransportTest, OnlyASilentPeerFailsItsWatcher) {
  options_.heartbeat = milliseconds(500);
  Start(3);
  Channel silent = ConnectAsRank1(/*is_control=*/true);
  WriteFrame(silent, {.kind = Kind::kWatch, .value = 1'000'000'000});  // ends its startup
  Port port(Rank(0), 1);
  port->Watch(2);  // rank 2 has no endpoint
  port->Watch(1);
  EXPECT_TRUE(port.AwaitWakes(8));
  const auto failures = port.AwaitFailures(1);
  ASSERT_EQ(failures.size(), 1u);
  EXPECT_EQ(failures[0].first, 1);
  EXPECT_TRUE(failures[0].second.message().starts_with("has been silent for 0.5 s"))
      << failures[0].second.message();
}

TEST_P(TcpTransportTest, SilenceWithoutATimeoutOnlyCausesAWarning) {
  options_.silence_warning = milliseconds(20);
  Listen(2);
  Rank(0).Begin(5, addresses_, {"first", "second"});
  Channel silent = ConnectAsRank1(/*is_control=*/true);
  Port port(Rank(0), 1, /*is_control=*/true);
  ::testing::internal::CaptureStderr();
  port->Watch(1);
  EXPECT_TRUE(port.AwaitWakes(20));
  const std::string log = ::testing::internal::GetCapturedStderr();
  EXPECT_NE(log.find("warning: host second has been silent for"), std::string::npos) << log;
  WriteFrame(silent, {.kind = Kind::kInline, .context = 1, .message = 1, .tag = kTag});
  port.ExpectOk(port.Receive(1, kTag));
  EXPECT_TRUE(port.AwaitFailures(0).empty());
}

TEST_P(TcpTransportTest, InvalidFrameFailsThePeer) {
  const std::vector<std::pair<TransportFrame, std::string>> cases{
      {{.kind = static_cast<Kind>(99)}, "an unknown kind"},
      {{.kind = Kind::kHeartbeat, .context = 1}, "a nonzero unused field"},
      {{.kind = Kind::kInline, .message = 2, .value = kMiB}, "a size that is out of range"},
      {{.kind = Kind::kOffer, .message = 7}, "a number out of sequence"},
      {{.kind = Kind::kEager, .message = 2, .value = 9 * kMiB}, "more bytes than its credit"},
      {{.kind = Kind::kChunk, .length = 1, .message = 2}, "an unknown message"},
      {{.kind = Kind::kChunk, .length = 2, .message = 1, .value = 9 * kMiB - 1}, "bytes that its"},
      {ChunkFrame(1, 0, 256, /*packed_bytes=*/256), "a size that is out of range"},
      {ChunkFrame(1, 9 * kMiB - 255, 256, /*packed_bytes=*/2), "bytes that its"},
      {{.kind = Kind::kSharedChunk, .length = 1, .message = 1, .tag = kTag}, "a nonzero unused"},
      {{.kind = Kind::kSharedChunk, .length = 1, .message = 1}, "a slot that holds no chunk"},
      {{.kind = Kind::kAcknowledge, .value = kMiB}, "a position that is out of range"},
      {{.kind = Kind::kResume}, "a kind that is out of sequence"},
      {{.kind = Kind::kClose}, "a connection that cannot be closed"},
      {{.kind = Kind::kDrained, .value = 1000}, "a connection that cannot be closed"},
      {{.kind = Kind::kDrained, .value = 1}, "a kind that is out of sequence"},
      {{.kind = Kind::kReleased, .value = 1}, "a kind that is out of sequence"},
      {{.kind = Kind::kReady, .message = 1}, "an unknown message"}};
  for (const auto& [frame, fault] : cases) {
    transports_.clear();
    addresses_.clear();
    Start(2);
    Channel channel = ConnectAsRank1();
    WriteFrame(channel, {.kind = Kind::kEager, .message = 1, .value = 9 * kMiB});
    WriteFrame(channel, frame);
    Port port(Rank(0), 1);
    const Status status = port.Await(port.Receive(1, kTag)).status;
    EXPECT_EQ(status.code(), StatusCode::kPeerFailed);
    EXPECT_NE(status.message().find("received a frame with " + fault), std::string::npos)
        << status.message();
  }
}

TEST_P(TcpTransportTest, DialWaitsForAPeerThatHasNotBegun) {
  Listen(2);
  Rank(1).Begin(5, addresses_);
  Port a(Rank(0), 1), b(Rank(1), 1);
  const std::uint64_t send = b.Send(0, kTag, {});
  Rank(0).Begin(5, addresses_);
  b.ExpectOk(send);
  a.ExpectOk(a.Receive(1, kTag));
}

class TcpTransportDialTest : public TcpTransportTest {
 protected:
  // Returns the message with which the send of the last rank to rank 0 fails.
  std::string DialError() {
    transports_.back()->Begin(5, addresses_);
    Port port(*transports_.back(), 1);
    const Status status = port.Await(port.Send(0, kTag, {})).status;
    EXPECT_EQ(status.code(), StatusCode::kPeerFailed);
    EXPECT_EQ(status.reason(), ErrorReason::kUnreachable);
    const std::string prefix = addresses_[0][0].ToString() + ": ";
    EXPECT_TRUE(status.message().starts_with(prefix)) << status.message();
    return status.message().substr(prefix.size());
  }

  // Acts as a rank 0 that pauses between the handshake and the admission of rank 2's dial.
  void AdmitAfterTheConnectTimeout(bool cancels_message) {
    options_.connect_timeout = milliseconds(100);
    options_.silence_warning = milliseconds(200);  // a heartbeat every 50 ms
    Listen(3);
    const auto acceptor =
        Acceptor::Open(TcpListener::OpenAll({Loopback()}, {}), {.credentials = SampleCredentials(),
                                                                .rank = 0,
                                                                .control = GetParam().control,
                                                                .data = GetParam().data})
            .value();
    acceptor->set_generation(5);
    addresses_[0] = {acceptor->address()};
    Rank(2).Begin(5, addresses_);
    Rank(2).EndStartup();
    Port port(Rank(2), 1), timer(Rank(2), 2);
    port.Send(0, kTag, {});
    std::vector<AcceptedConnection> accepted;
    while (accepted.empty()) {
      ASSERT_TRUE(AwaitSocket(acceptor->fd(), POLLIN, In(seconds(20))));
      accepted = acceptor->Poll();
    }
    if (cancels_message) port->Cancel(kTag.operation);
    timer->Watch(1);
    EXPECT_TRUE(timer.AwaitWakes(6));

    // A listener regards the end of an admitted connection as the failure of the dialer.
    ASSERT_FALSE(HasClosed(accepted[0].channel.fd()));
    ASSERT_TRUE(Connector::Reply(accepted[0].channel, Admission::kAccepted));
    port.ExpectOk(port.Send(0, kOtherTag, {}));
  }
};

INSTANTIATE_TEST_SUITE_P(Settings, TcpTransportDialTest,
                         ::testing::Values(Setting{"TlsAndChecksum", SecurityMode::kTls,
                                                   SecurityMode::kChecksum}),
                         NameOfSetting);
INSTANTIATE_TEST_SUITE_P(SettingsExtended, TcpTransportDialTest,
                         ::testing::Values(Setting{"Tls", SecurityMode::kTls, SecurityMode::kTls}),
                         NameOfSetting);

TEST_P(TcpTransportDialTest, PeerThatNeverBeginsTimesOut) {
  options_.connect_timeout = milliseconds(100);
  Listen(2);
  EXPECT_TRUE(DialError().starts_with("the handshake timed out; the peer has not completed"));
}

TEST_P(TcpTransportDialTest, DialOutlastsTheConnectTimeoutAfterStartup) {
  options_.connect_timeout = milliseconds(100);
  options_.silence_warning = milliseconds(200);  // a heartbeat every 50 ms
  Listen(2);
  Rank(1).Begin(5, addresses_);
  Rank(1).EndStartup();
  Port early(Rank(1), 1);
  early->Watch(0);
  const std::uint64_t send = early.Send(0, kTag, {});
  EXPECT_TRUE(early.AwaitWakes(6));
  Rank(0).Begin(5, addresses_);
  early.ExpectOk(send);
}

TEST_P(TcpTransportDialTest, TimeoutOfADialThatNothingWaitsForDoesNotFailThePeer) {
  options_.connect_timeout = milliseconds(1500);
  Listen(3);
  Rank(2).Begin(5, addresses_);
  Port early(Rank(2), 1);
  early.Send(0, kTag, {});
  early->Cancel(kTag.operation);
  // The second dial starts later, so the first has timed out once the second has.
  EXPECT_EQ(early.Await(early.Send(1, kTag, {})).status.code(), StatusCode::kPeerFailed);
  Rank(0).Begin(5, addresses_);
  early.ExpectOk(early.Send(0, kTag, {}));
}

TEST_P(TcpTransportDialTest, RepeatedDialKeepsAConnectionThatThePeerMayAdmit) {
  AdmitAfterTheConnectTimeout(/*cancels_message=*/false);
}

TEST_P(TcpTransportDialTest, DialThatNothingWaitsForKeepsAConnectionThatThePeerMayAdmit) {
  AdmitAfterTheConnectTimeout(/*cancels_message=*/true);
}

TEST_P(TcpTransportDialTest, StaleGenerationIsRejected) {
  Listen(2);
  Rank(0).Begin(6, addresses_);
  EXPECT_TRUE(
      DialError().starts_with("the peer is in generation 6, but this process is still in 5"));
}

TEST_P(TcpTransportDialTest, DeadPeerFailsAtTheRefusalTimeout) {
  options_.connect_timeout = seconds(600);
  Listen(2);
  transports_[0].reset();
  EXPECT_TRUE(DialError().starts_with("connection refused"));
}

TEST_P(TcpTransportDialTest, RefusedDialIsRepeated) {
  options_.refusal_timeout = seconds(600);
  options_.silence_warning = milliseconds(40);  // a heartbeat every 10 ms
  Listen(3);
  transports_[0].reset();
  for (const int rank : {1, 2}) Rank(rank).Begin(5, addresses_);
  Port a(Rank(1), 1), timer(Rank(1), 2);
  const std::uint64_t send = a.Send(0, kTag, {});
  timer->Watch(2);
  EXPECT_TRUE(timer.AwaitWakes(5));
  options_.rank = 0;
  options_.bind = addresses_[0];
  transports_[0] = TcpTransport::Listen(options_).value();
  Rank(0).Begin(5, addresses_);
  a.ExpectOk(send);
}

TEST_P(TcpTransportDialTest, WrongRankAtTheAddressIsAnError) {
  Listen(3);
  std::swap(addresses_[0], addresses_[1]);
  Rank(1).Begin(5, addresses_);
  EXPECT_EQ(DialError(), "rank 1 listens there instead");
}

TEST_P(TcpTransportDialTest, WrongKeyIsAnError) {
  options_.connect_timeout = seconds(1);
  Listen(1);
  options_.credentials = SampleCredentials(9);
  Listen(1);
  Rank(0).Begin(5, addresses_);
  EXPECT_TRUE(DialError().starts_with("the peer claims job 'a-job' but does not have its key"));
}

TEST_P(TcpTransportDialTest, UnreachableSecondInterfaceFallsBackToTheFirst) {
  options_.bind.push_back(*SocketAddress::Parse("127.0.0.2:0"));
  Listen(2);
  for (auto& addresses : addresses_) {
    addresses[1] = ListenAt(options_.bind[1])->address();  // which is closed again
  }
  for (const auto& transport : transports_) transport->Begin(5, addresses_);
  Port a(Rank(0), 1), b(Rank(1), 1);
  Bytes sent = RandomBytes(4 * kMiB);
  a.ExpectOk(a.Send(1, kTag, Over(sent)));
  EXPECT_TRUE(b.AwaitPayload(0, kTag) == sent);
}

// Returns the bytes that the sockets of this process have received at the local address `host`.
std::uint64_t BytesReceivedAt(const SocketAddress& host) {
  std::uint64_t bytes = 0;
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
    const int fd = std::stoi(entry.path().filename());
    sockaddr_storage own{};
    std::array<std::uint64_t, 17> info{};  // ends with tcpi_bytes_received, which glibc omits
    socklen_t own_size = sizeof(own), info_size = sizeof(info);
    if (getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &info_size) != 0) continue;
    getsockname(fd, reinterpret_cast<sockaddr*>(&own), &own_size);
    const auto address = SocketAddress::From(reinterpret_cast<sockaddr*>(&own), own_size);
    if (address && address->WithPort(0) == host) bytes += info.back();
  }
  return bytes;
}

TEST_P(TcpTransportDialTest, MediumMessagesUseBothInterfaces) {
  options_.bind = {*SocketAddress::Parse("127.0.0.2:0"), *SocketAddress::Parse("127.0.0.3:0")};
  Start(2);
  Port a(Rank(0), 1), b(Rank(1), 1);
  Bytes sent = RandomBytes(kMiB);
  const auto least = [&] {
    return std::min(BytesReceivedAt(options_.bind[0]), BytesReceivedAt(options_.bind[1]));
  };
  for (const TimePoint deadline = In(seconds(20)); least() < 4 * kMiB && Now() < deadline;) {
    b.ExpectOk(b.Send(0, kTag, Over(sent)));
    ASSERT_TRUE(a.AwaitPayload(1, kTag) == sent);
  }
  EXPECT_GE(least(), 4 * kMiB);
}

TEST_P(TcpTransportDialTest, UnauthenticatedConnectionsDoNotDelayRanks) {
  Start(2);
  std::vector<UniqueFd> unauthenticated;
  // These handshakes exceed the limit of pending ones. Rank 1 times out unless rank 0 evicts them.
  for (int i = 0; i < 60; ++i) {
    unauthenticated.push_back(StallAfterHello(
        addresses_[0][0], {.security_mode = GetParam().data, .credentials = SampleCredentials()}));
  }
  for (int i = 0; i < 100; ++i) {
    unauthenticated.push_back(Dial(addresses_[0][0], In(seconds(20))).value());
    const std::string_view request = i % 2 == 0 ? "GET / HTTP/1.1\r\n\r\n" : "";
    send(unauthenticated.back().get(), request.data(), request.size(), MSG_NOSIGNAL);
  }
  Port port(Rank(1), 1);
  port.ExpectOk(port.Send(0, kTag, {}));
}

// The peers have connected all of their stripes, and wait for a core before they send a hello.
TEST_P(TcpTransportDialTest, HandshakesOfAllStripesMayBePendingTogether) {
  Start(4);
  std::vector<UniqueFd> pending;
  for (std::size_t i = 0; i < 3 * kMaxStripes; ++i) {
    pending.push_back(Dial(addresses_[0][0], In(seconds(20))).value());
  }
  Port port(Rank(1), 1);
  port.ExpectOk(port.Send(0, kTag, {}));  // rank 0 has accepted the earlier connections
  EXPECT_EQ(std::ranges::count_if(pending, HasClosed, &UniqueFd::get), 0);
}

TEST_P(TcpTransportDialTest, SlowHandshakeOfAMemberOutlastsASilentConnection) {
  Start(2);
  Handshake slow(Dial(addresses_[0][0], In(seconds(20))).value(),
                 {.security_mode = GetParam().data,
                  .credentials = SampleCredentials(),
                  .self = {.rank = 1, .generation = 5, .channel_id = {ChannelId::Kind::kData}}});
  Handshake::Progress progress = slow.Advance();
  const UniqueFd silent = Dial(addresses_[0][0], In(seconds(20))).value();
  ASSERT_TRUE(AwaitSocket(silent.get(), POLLRDHUP, In(seconds(20))));
  while (progress == Handshake::Progress::kWantsRead) {
    ASSERT_TRUE(AwaitSocket(slow.fd(), POLLIN, In(seconds(20))));
    progress = slow.Advance();
  }
  EXPECT_EQ(progress, Handshake::Progress::kDone) << slow.failure().ToString();
}

TEST_P(TcpTransportDialTest, ForkedChildClosesTheListener) {
  Start(2);
  int ready[2];
  ASSERT_EQ(pipe(ready), 0);
  const UniqueFd read_end(ready[0]), write_end(ready[1]);
  char byte = 0;
  const pid_t child = fork();
  if (child == 0) {
    Rank(0).CloseInForkedChild();
    if (write(write_end.get(), &byte, 1) == 1) pause();
    _exit(0);
  }
  EXPECT_EQ(read(read_end.get(), &byte, 1), 1);
  transports_[0].reset();
  // The connection would succeed if the child still held the listener.
  EXPECT_FALSE(Dial(addresses_[0][0], In(seconds(20)), /*retry_refused=*/false));
  kill(child, SIGKILL);
  EXPECT_EQ(waitpid(child, nullptr, 0), child);
}

using TcpTransportChecksumTest = TcpTransportTest;
INSTANTIATE_TEST_SUITE_P(Settings, TcpTransportChecksumTest,
                         ::testing::Values(Setting{"", SecurityMode::kTls,
                                                   SecurityMode::kChecksum}),
                         [](const auto&) { return "TlsAndChecksum"; });

TEST_P(TcpTransportChecksumTest, ControlMessagesCannotUseTheWeakerMode) {
  Start(2);
  EXPECT_EQ(DialAsRank1(SecurityMode::kChecksum, {ChannelId::Kind::kControl}).second, 'P');
  Channel data = ConnectAsRank1(), control = ConnectAsRank1(/*is_control=*/true);
  Port control_port(Rank(0), 1, /*is_control=*/true), data_port(Rank(0), 2);
  const std::uint64_t receive = control_port.Receive(1, kTag);
  WriteFrame(data, {.kind = Kind::kInline, .context = 1, .message = 1, .tag = kTag});
  WriteFrame(data, {.kind = Kind::kInline, .context = 2, .message = 2, .tag = kTag});
  data_port.ExpectOk(data_port.Receive(1, kTag));
  EXPECT_FALSE(control_port.IsDone(receive));
}

TEST_P(TcpTransportChecksumTest, MessageIsNotDeliveredBeforeItsRecordIsVerified) {
  Start(2);
  Channel channel = ConnectAsRank1();
  Port port(Rank(0), 1);
  const std::uint64_t receive = port.Receive(1, kTag);
  // Writes one record to another socket, and sends all of it but the last byte.
  int ends[2];
  ASSERT_EQ(socketpair(AF_UNIX, SOCK_STREAM, 0, ends), 0);
  const UniqueFd write_end(ends[0]), read_end(ends[1]), socket(dup(channel.fd()));
  ASSERT_EQ(dup2(write_end.get(), channel.fd()), channel.fd());
  WriteFrame(channel, {.kind = Kind::kInline, .context = 1, .message = 1, .value = 4, .tag = kTag},
             Bytes(4 + kFrameHeaderBytes));
  Bytes record(1000);
  record.resize(ReceiveSome(read_end.get(), record).value() - 1);
  ASSERT_EQ(SendSome(socket.get(), record).value(), record.size());
  transports_[1].reset();
  shutdown(socket.get(), SHUT_WR);
  EXPECT_EQ(port.Await(receive).status.code(), StatusCode::kPeerFailed);
}

// Sends `payload` as one record whose last byte changes after the checksum.
void WriteCorrupted(Channel& channel, const Bytes& payload) {
  int ends[2];
  ASSERT_EQ(socketpair(AF_UNIX, SOCK_STREAM, 0, ends), 0);
  const UniqueFd write_end(ends[0]), read_end(ends[1]), socket(dup(channel.fd()));
  ASSERT_EQ(dup2(write_end.get(), channel.fd()), channel.fd());
  ASSERT_EQ(channel.Write(payload).value(), payload.size());
  ASSERT_EQ(dup2(socket.get(), channel.fd()), channel.fd());
  Bytes record(2 * payload.size());
  record.resize(ReceiveSome(read_end.get(), record).value());
  record.back() = ~record.back();
  ASSERT_EQ(SendSome(channel.fd(), record).value(), record.size());
}

// Announces message `number` to rank 0, and sends its only chunk with a checksum error.
void SendCorruptedMessage(Channel& channel, std::uint64_t number, const Bytes& payload) {
  WriteFrame(channel, {.kind = Kind::kEager,
                       .context = 1,
                       .message = number,
                       .value = payload.size(),
                       .tag = kTag});
  WriteFrame(channel, ChunkFrame(number, 0, payload.size()));
  WriteCorrupted(channel, payload);
}

void ExpectReset(Channel& channel) {
  ASSERT_TRUE(AwaitSocket(channel.fd(), POLLIN, In(seconds(60))));
  Bytes bytes(1);
  const Result<std::size_t> got = channel.Read(bytes);
  ASSERT_FALSE(got);
  EXPECT_EQ(got.error().reason(), ErrorReason::kConnectionReset) << got.error().message();
}

TEST_P(TcpTransportChecksumTest, ChecksumErrorIsRepairedOnlyWhileThePeerMayBorrow) {
  Listen(2);
  Rank(0).Begin(5, addresses_);
  Channel first = ConnectAsRank1();
  Port port(Rank(0), 1);
  const Bytes sent = RandomBytes(20'000);
  Bytes got(sent.size());
  const std::uint64_t repaired = port.Receive(1, kTag, Over(got));
  SendCorruptedMessage(first, 1, sent);
  ASSERT_NO_FATAL_FAILURE(ExpectReset(first));
  EXPECT_FALSE(port.IsDone(repaired));

  Channel second = ResumeAsRank1(0);
  const FrameHeader resume =
      EncodeTransportFrame({.kind = Kind::kResume, .value = 2 * kFrameHeaderBytes});
  EXPECT_TRUE(std::ranges::equal(ReadExactly(second, kFrameHeaderBytes), resume));
  ASSERT_EQ(second.Write(sent).value(), sent.size());
  port.ExpectOk(repaired);
  EXPECT_TRUE(got == sent);

  const std::uint64_t failed = port.Receive(1, kTag, Over(got));
  SendCorruptedMessage(second, 2, sent);
  const Status status = port.Await(failed).status;
  EXPECT_EQ(status.code(), StatusCode::kPeerFailed);
  EXPECT_NE(status.message().find("corrupted in transit"), std::string::npos) << status.message();
  EXPECT_EQ(status.message().find("tensor"), std::string::npos) << status.message();
}

TEST_P(TcpTransportChecksumTest, ChecksumErrorNamesBothCausesIfItsRepairFails) {
  Listen(2);
  Rank(0).Begin(5, addresses_);
  Channel channel = ConnectAsRank1();
  transports_[1].reset();
  Port port(Rank(0), 1);
  const std::uint64_t receive = port.Receive(1, kTag);
  SendCorruptedMessage(channel, 1, RandomBytes(20'000));
  const Status status = port.Await(receive).status;
  EXPECT_EQ(status.code(), StatusCode::kPeerFailed);
  for (const char* cause : {"modified a tensor", "the network corrupts data"}) {
    EXPECT_NE(status.message().find(cause), std::string::npos) << status.message();
  }
}

// All ranks derive the same messages from the seed, and post them in their own order and layout.
void ExchangeRandomMessages(TcpTransport& transport, int rank, int size, std::uint64_t seed,
                            bool resets) {
  Port port(transport, seed, /*is_control=*/seed % 3 == 0);
  Random plan(seed), own(seed * 100 + static_cast<std::uint64_t>(rank));
  for (std::uint64_t operation = 0; operation < 24; operation += 2) {
    std::deque<Bytes> buffers;
    std::vector<std::function<std::uint64_t()>> posts;
    std::vector<std::pair<Bytes*, Bytes>> expected;
    for (std::uint64_t step = 0; step < 12; ++step) {
      const int from = static_cast<int>(plan() % size);
      const int to = (from + 1 + static_cast<int>(plan() % (size - 1))) % size;
      const std::size_t bytes = plan() % (std::size_t{1} << plan() % 23);
      const MessageTag tag{.operation = operation + (plan() % 4 == 0), .step = step};
      if (rank != from && rank != to) continue;
      const auto make_content = step % 4 == 0   ? RandomBytes
                                : step % 4 == 1 ? RandomBytesWithZeros
                                                : RandomMixedBytes;
      Bytes content = make_content(bytes, seed + operation * 100 + step);
      Bytes& buffer = buffers.emplace_back(rank == from ? content : Bytes(bytes, std::byte{0xff}));
      const ByteStream stream = InSegments(buffer, own, std::size_t{64} << own() % 16);
      if (rank == to && tag.operation == operation) expected.emplace_back(&buffer, content);
      posts.emplace_back([=, &port] {
        const auto send = step % 3 == 0 ? &Port::Send : &Port::SendBorrowed;
        const auto id =
            rank == from ? (port.*send)(to, tag, stream) : port.Receive(from, tag, stream);
        return tag.operation == operation ? id : 0;
      });
    }
    std::ranges::shuffle(posts, own);
    std::vector<std::uint64_t> ids;
    for (const auto& post : posts) ids.push_back(post());
    if (resets) ResetAConnection(own);
    port->Cancel(operation + 1);
    std::erase(ids, 0);
    if (own() % 2 == 0) {
      const Transport::PollingScope polls(&transport);
      for (int i = 0; i < 20; ++i) transport.Progress();
    }
    for (const std::uint64_t id : ids) port.ExpectOk(id);
    for (const auto& [got, content] : expected) ASSERT_TRUE(*got == content);
    port->Cancel(operation);
    port->Retire(operation + 2);
  }
}

void ExchangeOnThreeRanks(std::vector<std::shared_ptr<TcpTransport>>& transports, bool resets) {
  constexpr int kRanks = 3, kContexts = 3;
  const std::uint64_t seed = 1000 * static_cast<std::uint64_t>(GTEST_FLAG_GET(random_seed) + 1);
  OnThreads(kRanks * kContexts, [&](int thread) {
    SCOPED_TRACE(fmt::format("--gtest_random_seed={}", GTEST_FLAG_GET(random_seed)));
    ExchangeRandomMessages(*transports[thread % kRanks], thread % kRanks, kRanks,
                           seed + thread / kRanks, resets);
  });
  OnThreads(kRanks, [&](int rank) { transports[static_cast<std::size_t>(rank)].reset(); });
}

// CTest label: tsan-ci
TEST_P(TcpTransportTest, RandomTrafficWithCancellationsArrivesIntact) {
  Start(3);
  ExchangeOnThreeRanks(transports_, /*resets=*/false);
}

// CTest label: tsan-ci
TEST_P(TcpTransportTest, RandomTrafficSurvivesResets) {
  Start(3);
  ExchangeOnThreeRanks(transports_, /*resets=*/true);
}

}  // namespace tcp_transport_test
}  // namespace hora
