// Tests HierarchicalBackend on GPU tensors, with ranks as threads, the fake NCCL within each host
// and TCP between hosts.
#include <atomic>

#include "collectives/nccl_ranks.h"
#include "collectives/staged_ranks.h"
#include "hora/collectives/hierarchical/columns.h"
#include "hora/collectives/hierarchical/hierarchical_backend.h"

namespace hora {
namespace {

// Forwards calls to another backend and counts them.
class CallCountingBackend final : public CollectiveBackend {
 public:
  CallCountingBackend(CollectiveBackend& backend, std::atomic<int>& calls)
      : backend_(backend), calls_(calls) {}
  std::string_view name() const override { return backend_.name(); }
  bool Supports(const OpParams& params) const override { return backend_.Supports(params); }
  void Retune(const Tuning& tuning) override { backend_.Retune(tuning); }
  Status Execute(CollectiveCall& call) override {
    ++calls_;
    return backend_.Execute(call);
  }

 private:
  CollectiveBackend& backend_;
  std::atomic<int>& calls_;
};

// One rank's host backends and the device backends on top of them.
class RankOfHost final : public CollectiveBackend {
 public:
  RankOfHost(const HostLayout& layout, int rank, std::shared_ptr<SimulatedDevice> device,
             std::unique_ptr<NcclCommunicator> inside, Backends across,
             std::unique_ptr<CollectiveBackend> whole, std::atomic<int>& whole_calls)
      : device_(std::move(device)),
        pinned_(std::make_shared<PinnedPool>(device_, std::size_t{64} << 20)),
        stream_(OwnedStream::Create(device_, 0, false).value()),
        across_(std::move(across)),
        whole_(std::move(whole)),
        staged_(device_, 0, pinned_, *whole_, OptionsOf(rank)),
        hierarchy_(layout, rank, std::make_unique<NcclBackend>(device_, 0, std::move(inside)),
                   StageColumns(layout.host_of(rank)),
                   std::make_shared<CallCountingBackend>(staged_, whole_calls)) {}

  std::string_view name() const override { return hierarchy_.name(); }
  bool Supports(const OpParams& params) const override {
    OpParams on_device = params;
    on_device.device.type = DeviceType::kCuda;
    return hierarchy_.Supports(on_device);
  }
  void Retune(const Tuning& tuning) override {
    hierarchy_.Retune(tuning);
    whole_->Retune(tuning);
    for (const auto& column : across_) column->Retune(tuning);
  }
  Status Execute(CollectiveCall& call) override {
    DeviceMirror mirror(*device_, stream_.get());
    mirror.Replace(call.inputs);
    mirror.Replace(call.outputs);
    call.params.device.type = DeviceType::kCuda;
    call.stream = stream_.get();
    const Status status = hierarchy_.Execute(call);
    const Status copied = mirror.CopyBack();
    return status.ok() ? copied : status;
  }

 private:
  static StagingOptions OptionsOf(int rank) {
    StagingOptions options;
    options.rank = rank;
    options.chunk_bytes = 16 << 10;
    options.timeout = std::chrono::seconds(60);
    return options;
  }

  Backends StageColumns(int host) const {
    Backends staged;
    for (const auto& column : across_) {
      staged.push_back(
          std::make_unique<StagedBackend>(device_, 0, pinned_, *column, OptionsOf(host)));
    }
    return staged;
  }

  const std::shared_ptr<SimulatedDevice> device_;
  const std::shared_ptr<PinnedPool> pinned_;
  OwnedStream stream_;
  const Backends across_;
  const std::unique_ptr<CollectiveBackend> whole_;
  StagedBackend staged_;
  HierarchicalBackend hierarchy_;
};

class GpuHosts final : public BackendGroup {
 public:
  explicit GpuHosts(const HostLayout& layout) : size_(layout.size()) {
    std::vector<Backends> columns;
    for (int column = 0; column < ColumnCount(layout); ++column)
      columns.push_back(TcpBackends(layout.hosts()));
    Backends whole = TcpBackends(size_);
    ranks_.resize(static_cast<std::size_t>(size_));
    std::vector<std::jthread> threads;
    for (int rank = 0; rank < size_; ++rank) {
      threads.emplace_back([&, rank] {
        const int host = layout.host_of(rank), local = layout.local_of(rank);
        const std::string name = "host " + std::to_string(host);
        auto inside =
            NcclCommunicator::Create(FakeNccl(), ExchangeViaStore(store_, name, local == 0, {}),
                                     {.rank = local,
                                      .size = layout.size_of(host),
                                      .global_ranks = {},
                                      .timeout = kNcclTimeout,
                                      .abort_reason = {}});
        Backends across;
        for (const int column : ColumnsOfRank(layout, rank)) {
          across.push_back(
              std::move(columns[static_cast<std::size_t>(column)][static_cast<std::size_t>(host)]));
        }
        const auto at = static_cast<std::size_t>(rank);
        ranks_[at] =
            std::make_unique<RankOfHost>(layout, rank, device_, std::move(inside).value(),
                                         std::move(across), std::move(whole[at]), whole_calls_);
      });
    }
  }
  ~GpuHosts() override {
    std::vector<std::jthread> threads;
    for (auto& rank : ranks_) threads.emplace_back([&] { rank.reset(); });
  }

  int size() const override { return size_; }
  CollectiveBackend& backend(int rank) override { return *ranks_[static_cast<std::size_t>(rank)]; }
  int TakeWholeCalls() { return whole_calls_.exchange(0); }

 private:
  const int size_;
  const std::shared_ptr<MemoryStore> store_ = std::make_shared<MemoryStore>();
  const std::shared_ptr<SimulatedDevice> device_ = std::make_shared<SimulatedDevice>();
  std::atomic<int> whole_calls_{0};
  std::vector<std::unique_ptr<RankOfHost>> ranks_;
};

class GpuLayouts : public testing::TestWithParam<std::vector<int>> {};

TEST_P(GpuLayouts, Conforms) {
  GpuHosts group{HostLayout(GetParam())};
  ExpectConformance(group, {.in_rank_order = false, .edges = {4096, 40000}});
}

INSTANTIATE_TEST_SUITE_P(Hosts, GpuLayouts, testing::Values(std::vector{2, 1}));
INSTANTIATE_TEST_SUITE_P(HostsExtended, GpuLayouts, testing::Values(std::vector{2, 2}));

TEST(DeviceHierarchy, StagesSeveralColumnsOnOneRank) {
  GpuHosts group{HostLayout({3, 1})};
  const Conformance conformance{.in_rank_order = false,
                                .edges = {4 * HierarchicalBackend::kMinColumnBytes}};
  ExpectMixedOps(group, conformance, 30);
}

TEST(DeviceHierarchy, FallsBackToFlatBackendOnlyWhenRequired) {
  GpuHosts group{HostLayout({2, 2})};
  const Conformance conformance{.in_rank_order = false, .edges = {4096}};
  ExpectAllreduces(group, conformance);
  ExpectAllgathers(group, conformance);
  ExpectBroadcasts(group, conformance);
  EXPECT_EQ(group.TakeWholeCalls(), 0);
  ExpectReducescatters(group, conformance);
  ExpectAbsentRanks(group, conformance);
  EXPECT_GT(group.TakeWholeCalls(), 0);
}

}  // namespace
}  // namespace hora
