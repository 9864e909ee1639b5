// Tests HierarchicalBackend with ranks as threads, one board per host and TCP between the hosts.
#include "hora/collectives/hierarchical/hierarchical_backend.h"

#include <map>
#include <numeric>

#include "collectives/tcp_ranks.h"
#include "hora/base/int_math.h"
#include "hora/collectives/hierarchical/columns.h"
#include "hora/collectives/shm/shm_backend.h"

namespace hora {
namespace {

// Counts the bytes that its endpoints send.
class CountingTransport final : public Transport {
 public:
  explicit CountingTransport(std::shared_ptr<Transport> inner) : inner_(std::move(inner)) {}

  std::uint64_t sent_bytes() const { return sent_bytes_; }
  bool Progress() override { return inner_->Progress(); }
  std::unique_ptr<Endpoint> Open(EndpointOptions options) override {
    return std::make_unique<Counter>(inner_->Open(std::move(options)), sent_bytes_);
  }

 private:
  struct Counter final : Endpoint {
    Counter(std::unique_ptr<Endpoint> endpoint, std::uint64_t& count)
        : inner(std::move(endpoint)), sent(count) {}

    void Send(int peer, const MessageTag& tag, ByteStream bytes, std::uint64_t id) override {
      sent += bytes.size();
      inner->Send(peer, tag, std::move(bytes), id);
    }
    void SendBorrowed(int peer, const MessageTag& tag, ByteStream bytes,
                      std::uint64_t id) override {
      Send(peer, tag, std::move(bytes), id);
    }
    void Receive(int peer, const MessageTag& tag, ByteStream into, std::uint64_t id) override {
      inner->Receive(peer, tag, std::move(into), id);
    }
    void ReceiveAnySize(int peer, const MessageTag& tag, std::uint64_t id) override {
      inner->ReceiveAnySize(peer, tag, id);
    }
    void Flush() override { inner->Flush(); }
    void Cancel(std::uint64_t operation) override { inner->Cancel(operation); }
    void Retire(std::uint64_t operation) override { inner->Retire(operation); }
    bool has_completions() const override { return inner->has_completions(); }
    void TakeCompletions(std::vector<Completion>& all) override { inner->TakeCompletions(all); }
    void Watch(int peer) override { inner->Watch(peer); }

    const std::unique_ptr<Endpoint> inner;
    std::uint64_t& sent;
  };

  void BeginPolling() override {}
  void EndPolling() override {}

  const std::shared_ptr<Transport> inner_;
  std::uint64_t sent_bytes_ = 0;
};

class HostRanks final : public BackendGroup {
 public:
  explicit HostRanks(const HostLayout& layout, std::size_t window_bytes = 16 * kKiB,
                     HierarchicalBackend::Scope scope = HierarchicalBackend::Scope::kAllCalls)
      : layout_(layout),
        scope_(scope),
        whole_(ConnectRanks(layout.size(), SecurityMode::kChecksum)) {
    std::vector<std::vector<EndpointWaiterOptions>> columns;
    for (int column = 0; column < ColumnCount(layout); ++column) {
      columns.push_back(ConnectRanks(layout.hosts(), SecurityMode::kChecksum));
    }
    for (int host = 0; host < layout.hosts(); ++host) {
      const int locals = layout.size_of(host);
      const auto board = Board::Create({.size = locals, .window_bytes = window_bytes}).value();
      for (int local = 0; local < locals; ++local) AddRank(board, host, local, columns);
    }
  }

  int size() const override { return static_cast<int>(backends_.size()); }
  CollectiveBackend& backend(int rank) override {
    return *backends_[static_cast<std::size_t>(rank)];
  }

  // Returns the bytes that `rank` has sent in its columns.
  std::uint64_t SentBytesOf(int rank) const {
    std::uint64_t sent = 0;
    for (const auto& column : across_[static_cast<std::size_t>(rank)]) sent += column->sent_bytes();
    return sent;
  }

  // Returns the bytes that `host` has sent since the previous call.
  std::uint64_t TakeSentBytes(int host) {
    std::uint64_t sent = 0;
    for (const int rank : layout_.ranks_of(host)) sent += SentBytesOf(rank);
    return sent - std::exchange(taken_[host], sent);
  }

 private:
  void AddRank(const std::shared_ptr<Board>& board, int host, int local,
               std::vector<std::vector<EndpointWaiterOptions>>& columns) {
    const WaitPolicy wait = WaitPolicy::For(layout_.size(), UsableCores());
    ShmLaneOptions inside;
    inside.rank = local;
    inside.wait = wait;
    inside.timeout = std::chrono::seconds(60);
    HierarchicalBackend::Backends own;
    auto& transports = across_.emplace_back();
    for (const int column : ColumnsOfRank(layout_, layout_.first_of(host) + local)) {
      auto& across = columns[static_cast<std::size_t>(column)][static_cast<std::size_t>(host)];
      across.wait = wait;
      across.transport =
          transports.emplace_back(std::make_shared<CountingTransport>(across.transport));
      own.push_back(std::make_unique<NetworkBackend>(SingleRankHosts(layout_.hosts()), across));
    }
    backends_.push_back(std::make_unique<HierarchicalBackend>(
        layout_, layout_.first_of(host) + local,
        std::make_unique<ShmBackend>(board, std::move(inside)), std::move(own),
        std::make_shared<NetworkBackend>(
            layout_, whole_[static_cast<std::size_t>(layout_.first_of(host) + local)]),
        scope_));
  }

  const HostLayout layout_;
  const HierarchicalBackend::Scope scope_;
  const std::vector<EndpointWaiterOptions> whole_;                       // by rank
  std::vector<std::vector<std::shared_ptr<CountingTransport>>> across_;  // by rank and column
  std::vector<std::unique_ptr<CollectiveBackend>> backends_;
  std::map<int, std::uint64_t> taken_;
};

class Layouts : public testing::TestWithParam<std::vector<int>> {
 protected:
  const HostLayout layout_{GetParam()};
};

TEST_P(Layouts, Conforms) {
  HostRanks group(layout_);
  ExpectConformance(group, {.in_rank_order = false, .edges = {4 * kKiB, 40 * kKiB}});
}

TEST_P(Layouts, ChunksLargeOperations) {
  HostRanks group(layout_, 256 * kKiB);
  const Conformance conformance{.in_rank_order = false, .edges = {5 * kMiB}};
  const auto size = static_cast<std::size_t>(layout_.size());
  group.RunOk([&](int rank, CollectiveBackend& backend) {
    std::vector<std::int64_t> values(3 * kMiB / 2 + 13);
    std::iota(values.begin(), values.end(), rank);
    const ByteStream stream({std::as_writable_bytes(std::span(values))});
    for (const ReduceOp op : {ReduceOp::kSum, ReduceOp::kAverage}) {
      CollectiveCall call = AllreduceCall(Params(DType::kInt64, op), group.size(), stream, stream);
      if (Status status = backend.Execute(call); !status.ok()) return status;
    }
    const auto n = static_cast<std::int64_t>(size);
    for (std::size_t i = 0; i < values.size(); ++i) {
      const std::int64_t sum = n * static_cast<std::int64_t>(i) + n * (n - 1) / 2;
      if (values[i] != sum) {
        ADD_FAILURE() << "element " << i << " is " << values[i] << ", not " << sum;
        break;
      }
    }
    return Status::Ok();
  });
  ExpectMixedOps(group, conformance, 12);
}

INSTANTIATE_TEST_SUITE_P(Hosts, Layouts, testing::Values(std::vector{2, 1}));
INSTANTIATE_TEST_SUITE_P(HostsExtended, Layouts,
                         testing::Values(std::vector{2, 2}, std::vector{3, 2, 1},
                                         std::vector{1, 3}));

TEST(Columns, CarryOnlyTheCallsOfTheirScope) {
  const Conformance conformance{.in_rank_order = false};
  HostRanks all(HostLayout({2, 1}));
  ExpectAlltoalls(all, conformance);
  EXPECT_EQ(all.TakeSentBytes(0), 0u);
  ExpectAllreduces(all, conformance);
  EXPECT_GT(all.TakeSentBytes(0), 0u);

  HostRanks codecs(HostLayout({2, 1}), 16 * kKiB, HierarchicalBackend::Scope::kCompressedCalls);
  ExpectMixedOps(codecs, conformance, 30);
  EXPECT_EQ(codecs.TakeSentBytes(0), 0u);
  codecs.RunOk([&](int, CollectiveBackend& backend) {
    std::vector<float> values(1000, 1);
    const ByteStream stream({std::as_writable_bytes(std::span(values))});
    OpParams params = Params(DType::kFloat32, ReduceOp::kSum);
    params.compression = {.codec = Codec::kTopK, .share = 0.5f};
    CollectiveCall call = AllreduceCall(params, codecs.size(), stream, stream);
    return backend.Execute(call);
  });
  EXPECT_GT(codecs.TakeSentBytes(0), 0u);
}

TEST(Columns, FollowTheLargestHostInMultiplesOfTheSmallest) {
  EXPECT_EQ(ColumnCount(HostLayout({4, 4})), 4);
  EXPECT_EQ(ColumnCount(HostLayout({8, 8, 1})), 8);
  EXPECT_EQ(ColumnCount(HostLayout({8, 3})), 6);
  EXPECT_EQ(ColumnCount(HostLayout({8, 7})), 7);
  EXPECT_EQ(ColumnCount(HostLayout({64, 1})), kMaxColumnsPerRank);
  const HostLayout layout({5, 2, 3});
  EXPECT_EQ(RanksOfColumn(layout, 3), (std::vector{3, 6, 7}));
  EXPECT_EQ(ColumnsOfRank(layout, 6), (std::vector{1, 3}));
  EXPECT_TRUE(ColumnsOfRank(layout, 4).empty());
}

// Rank 4 has all four columns. On the last host, rank 5 has two and the others have one.
TEST(NearlyEmptyHostExtended, LeavesAllColumnsToTheOtherHosts) {
  const Conformance conformance{.in_rank_order = false,
                                .edges = {5 * HierarchicalBackend::kMinColumnBytes}};
  for (const auto expect : {ExpectReducescatters, ExpectAllgathers, ExpectBroadcasts}) {
    HostRanks group(HostLayout({4, 1, 3}), 256 * kKiB);
    expect(group, conformance);
    for (int rank = 0; rank < 4; ++rank) EXPECT_GT(group.SentBytesOf(rank), 0u) << rank;
  }
}

TEST(NearlyEmptyHostExtended, SplitsALargeAllreduceEquallyOnTheOtherHosts) {
  HostRanks group(HostLayout({4, 1, 3}), 256 * kKiB);
  group.RunOk([&](int, CollectiveBackend& backend) {
    std::vector<float> values(3 * kMiB / sizeof(float), 1);
    const ByteStream stream({std::as_writable_bytes(std::span(values))});
    CollectiveCall call =
        AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), group.size(), stream, stream);
    Status status = backend.Execute(call);
    EXPECT_TRUE(values == std::vector<float>(values.size(), 8));
    return status;
  });
  const double columns[] = {1, 1, 1, 1, 4, 2, 1, 1};
  for (int rank = 0; rank < group.size(); ++rank) {
    EXPECT_NEAR(static_cast<double>(group.SentBytesOf(rank)) / kMiB, columns[rank], 0.05) << rank;
  }
}

// Checks that each host sends at most 5% more than the theoretical minimum.
class Traffic : public testing::Test {
 protected:
  static constexpr std::size_t kBytes = 6 * kMiB;

  // `least` is the minimum number of bytes that the host must send.
  void ExpectSent(int host, double least) {
    const auto sent = static_cast<double>(group_.TakeSentBytes(host));
    EXPECT_LE(sent, 1.05 * least) << "host " << host;
    EXPECT_GE(sent, 0.999 * least) << "host " << host;
  }

  const HostLayout layout_{{3, 2, 2}};
  HostRanks group_{layout_, 256 * kKiB};
};

TEST_F(Traffic, AllreduceIsNearMinimum) {
  group_.RunOk([&](int, CollectiveBackend& backend) {
    std::vector<float> values(kBytes / sizeof(float), 1);
    const ByteStream stream({std::as_writable_bytes(std::span(values))});
    CollectiveCall call =
        AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), group_.size(), stream, stream);
    Status status = backend.Execute(call);
    EXPECT_EQ(values, std::vector<float>(values.size(), 7));
    return status;
  });
  for (int host = 0; host < 3; ++host) ExpectSent(host, 2.0 * kBytes * 2 / 3);
}

TEST_F(Traffic, AllgatherIsNearMinimum) {
  ExpectAllgathers(group_, {.in_rank_order = true, .edges = {100}});
  for (int host = 0; host < 3; ++host) group_.TakeSentBytes(host);
  group_.RunOk([&](int rank, CollectiveBackend& backend) {
    std::vector<Bytes> outputs(7, Bytes(kBytes / 7));
    std::vector<ByteStream> streams;
    for (Bytes& output : outputs) streams.push_back(ByteStream({std::span(output)}));
    ByteStream own = streams[static_cast<std::size_t>(rank)];
    CollectiveCall call = AllgatherCall(own, std::move(streams));
    return backend.Execute(call);
  });
  std::uint64_t sent = 0;
  for (int host = 0; host < 3; ++host) sent += group_.TakeSentBytes(host);
  EXPECT_LE(static_cast<double>(sent), 1.05 * 2 * kBytes);  // each part to two other hosts
}

TEST_F(Traffic, BroadcastIsNearMinimum) {
  group_.RunOk([&](int rank, CollectiveBackend& backend) {
    Bytes memory(kBytes, std::byte(rank));
    const ByteStream stream({std::span(memory)});
    CollectiveCall call = BroadcastCall(4, group_.size(), stream, stream);
    Status status = backend.Execute(call);
    EXPECT_TRUE(memory == Bytes(kBytes, std::byte{4}));
    return status;
  });
  std::uint64_t sent = 0;
  for (int host = 0; host < 3; ++host) sent += group_.TakeSentBytes(host);
  EXPECT_LE(static_cast<double>(sent), 1.05 * 2 * kBytes);
}

TEST_F(Traffic, ReducescatterIsNearMinimum) {
  const std::size_t part = kBytes / 7 / 64 * 64;
  group_.RunOk([&](int /*rank*/, CollectiveBackend& backend) {
    std::vector<Bytes> inputs(7, Bytes(part));
    Bytes output(part);
    std::vector<ByteStream> in;
    for (Bytes& bytes : inputs) in.push_back(ByteStream({std::span(bytes)}));
    CollectiveCall call = ReducescatterCall(Params(DType::kFloat32, ReduceOp::kSum), std::move(in),
                                            ByteStream({std::span(output)}));
    return backend.Execute(call);
  });
  for (int host = 0; host < 3; ++host) {
    ExpectSent(host, static_cast<double>(part) * (7 - layout_.size_of(host)));
  }
}

}  // namespace
}  // namespace hora
