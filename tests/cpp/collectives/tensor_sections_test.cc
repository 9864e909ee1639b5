// Tests that the result of an allreduce does not depend on fusion or tuning, with and without
// codecs.
#include "hora/collectives/tensor_sections.h"

#include <limits>
#include <set>

#include "collectives/operands.h"
#include "hora/collectives/compressed_backend.h"
#include "hora/collectives/hierarchical/columns.h"
#include "hora/collectives/hierarchical/hierarchical_backend.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

// A backend between hosts that takes no table for an alltoall. Shared memory carries the data.
class BackendWithoutTable final : public CollectiveBackend {
 public:
  BackendWithoutTable(std::shared_ptr<Board> board, const ShmLaneOptions& options)
      : backend_(std::move(board), options), rank_(options.rank) {}
  std::string_view name() const override { return backend_.name(); }
  bool Supports(const OpParams& params) const override { return backend_.Supports(params); }
  bool NeedsAlltoallTable() const override { return false; }
  void Retune(const Tuning& tuning) override { backend_.Retune(tuning); }
  Status Execute(CollectiveCall& call) override {
    if (call.params.kind == OpKind::kAlltoall) {
      EXPECT_TRUE(call.bytes_per_rank.empty());
      call.bytes_per_rank.clear();
      // In a compressed allreduce, all other ranks send equally many bytes to a rank.
      for (int from = 0; from < call.size; ++from) {
        for (int to = 0; to < call.size; ++to) {
          const ByteStream& stream = to == rank_ ? call.outputs[from] : call.inputs[to];
          call.bytes_per_rank.push_back(from == to ? 0 : stream.size());
        }
      }
    }
    return backend_.Execute(call);
  }

 private:
  ShmBackend backend_;
  const int rank_;
};

// The backends of several hosts, and each rank's tensors and residuals.
class CodecHosts {
 public:
  using Tensors = std::vector<Bytes>;
  using Batches = std::vector<std::vector<std::size_t>>;  // the tensors of each batch

  CodecHosts(const HostLayout& layout, std::vector<std::size_t> sizes, const Tuning& tuning)
      : values(layout.size()), residuals(layout.size()), sizes_(std::move(sizes)) {
    const auto board_of = [](int size) { return Board::Create({.size = size}).value(); };
    const auto options_of = [](int rank) {
      return ShmLaneOptions{.rank = rank, .wait = {.spins = 0}};
    };
    const std::shared_ptr<Board> whole = board_of(layout.size());
    std::vector<std::shared_ptr<Board>> columns;
    for (int column = 0; column < ColumnCount(layout); ++column) {
      columns.push_back(board_of(layout.hosts()));
    }
    for (int host = 0; host < layout.hosts(); ++host) {
      const std::shared_ptr<Board> board = board_of(layout.size_of(host));
      for (int local = 0; local < layout.size_of(host); ++local) {
        HierarchicalBackend::Backends across;
        for (const int column : ColumnsOfRank(layout, layout.first_of(host) + local)) {
          across.push_back(std::make_unique<CompressedBackend>(
              std::make_unique<BackendWithoutTable>(columns[column], options_of(host)), host,
              /*inside_host=*/false));
        }
        backends_.push_back(std::make_unique<HierarchicalBackend>(
            layout, layout.first_of(host) + local,
            std::make_unique<ShmBackend>(board, options_of(local)), std::move(across),
            std::make_shared<ShmBackend>(whole, options_of(layout.first_of(host) + local))));
        backends_.back()->Retune(tuning);
      }
    }
    for (Tensors& of_rank : residuals) {
      for (const std::size_t size : sizes_) of_rank.emplace_back(size * sizeof(float));
    }
  }

  void Fill(DType dtype, std::uint64_t seed) {
    seed *= 1000;
    for (Tensors& of_rank : values) {
      of_rank.clear();
      for (const std::size_t size : sizes_) of_rank.push_back(RandomOperand(dtype, size, ++seed));
    }
  }

  void Average(DType dtype, const Compression& compression, const Batches& batches) {
    Reduce(ReduceOp::kAverage, dtype, compression, batches);
  }

  void Reduce(ReduceOp op, DType dtype, const Compression& compression, const Batches& batches) {
    OpParams params = Params(dtype, op);
    params.compression = compression;
    std::vector<std::jthread> threads;
    for (std::size_t rank = 0; rank < backends_.size(); ++rank) {
      threads.emplace_back([&, rank] {
        for (const auto& batch : batches) ReduceBatch(rank, params, batch);
      });
    }
  }

  std::vector<Tensors> values;  // by rank
  std::vector<Tensors> residuals;

 private:
  void ReduceBatch(std::size_t rank, const OpParams& params,
                   const std::vector<std::size_t>& batch) {
    const auto stream_of = [&](Tensors& tensors) {
      std::vector<std::span<std::byte>> segments;
      for (const std::size_t tensor : batch) segments.emplace_back(tensors[tensor]);
      return ByteStream(std::move(segments));
    };
    CollectiveCall call = AllreduceCall(params, static_cast<int>(backends_.size()),
                                        stream_of(values[rank]), stream_of(values[rank]));
    for (const std::size_t tensor : batch) call.tensor_bytes.push_back(values[rank][tensor].size());
    if (params.compression.feedback) call.residuals = stream_of(residuals[rank]);
    const Status status = backends_[rank]->Execute(call);
    EXPECT_OK(status);
  }

  const std::vector<std::size_t> sizes_;
  std::vector<std::unique_ptr<CollectiveBackend>> backends_;
};

constexpr Compression kSectionInt8{.codec = Codec::kInt8, .feedback = true};

class FusionAcrossHosts : public testing::TestWithParam<std::vector<int>> {
 protected:
  const HostLayout layout_{GetParam()};
};
INSTANTIATE_TEST_SUITE_P(Layouts, FusionAcrossHosts,
                         testing::Values(std::vector{1, 1, 1, 1, 1}, std::vector{2, 2},
                                         std::vector{3, 2, 2}, std::vector{3, 1}));

TEST_P(FusionAcrossHosts, ChangesNeitherResultsNorResiduals) {
  const std::vector<std::size_t> sizes = {20'000, 5, 0, 700, 9001};
  for (const Compression& compression :
       {Compression{},
        {.codec = Codec::kBFloat16},
        kSectionInt8,
        {.codec = Codec::kInt4, .feedback = true},
        {.codec = Codec::kOneBit, .feedback = true},
        {.codec = Codec::kTopK, .feedback = true, .share = 0.1f}}) {
    for (const DType dtype : {DType::kFloat32, DType::kFloat16}) {
      SCOPED_TRACE(ToString(compression));
      CodecHosts separate(layout_, sizes, {.small_allreduce_bytes = 64u << 10});
      CodecHosts fused(layout_, sizes, {.chunk_bytes = 4096, .small_allreduce_bytes = 0});
      const CodecHosts::Batches plans[] = {
          {{0, 1, 2, 3, 4}}, {{4, 1}, {3, 2, 0}}, {{3, 4, 0}, {2, 1}}};
      for (std::uint64_t step = 0; step < std::size(plans); ++step) {
        separate.Fill(dtype, step);
        fused.values = separate.values;
        separate.Average(dtype, compression, {{0}, {1}, {2}, {3}, {4}});
        fused.Average(dtype, compression, plans[step]);
        ASSERT_TRUE(fused.values == separate.values) << "step " << step;
        ASSERT_TRUE(fused.residuals == separate.residuals) << "step " << step;
      }
    }
  }
}

TEST_P(FusionAcrossHosts, DoesNotSpreadAnOverflowToOtherResiduals) {
  const std::vector<std::size_t> sizes = {100, 3000};
  CodecHosts separate(layout_, sizes, {}), fused(layout_, sizes, {});
  const CodecHosts::Tensors zeros = fused.residuals[0];
  separate.Fill(DType::kFloat32, 1);
  StoreAs(std::numeric_limits<float>::infinity(), separate.values[1][0].data());
  fused.values = separate.values;
  separate.Average(DType::kFloat32, kSectionInt8, {{0}, {1}});
  fused.Average(DType::kFloat32, kSectionInt8, {{0, 1}});
  EXPECT_TRUE(fused.values == separate.values);
  EXPECT_TRUE(fused.residuals == separate.residuals);
  for (const CodecHosts::Tensors& of_rank : fused.residuals) EXPECT_TRUE(of_rank[0] == zeros[0]);
  EXPECT_FALSE(fused.residuals[0][1] == zeros[1]);
}

// Both layouts have three columns, and the additional ranks contribute zeros.
TEST(TensorSectionsExtended, NearlyEmptyHostKeepsTheBlocksOfFullHosts) {
  const std::vector<std::size_t> sizes = {20'000, 700};
  CodecHosts uneven(HostLayout({3, 1}), sizes, {}), even(HostLayout({3, 3}), sizes, {});
  uneven.Fill(DType::kFloat32, 1);
  even.values = uneven.values;
  even.values.resize(6, even.residuals[0]);
  uneven.Reduce(ReduceOp::kSum, DType::kFloat32, kSectionInt8, {{0, 1}});
  even.Reduce(ReduceOp::kSum, DType::kFloat32, kSectionInt8, {{0, 1}});
  for (std::size_t rank = 0; rank < 4; ++rank) EXPECT_TRUE(uneven.values[rank] == even.values[0]);
  for (std::size_t rank = 0; rank < 3; ++rank) {
    EXPECT_TRUE(uneven.residuals[rank] == even.residuals[rank]);
  }
}

TEST(TensorSections, StepsDoNotChangeResultsOrResiduals) {
  const HostLayout layout(std::vector{2, 2});
  const std::vector<std::size_t> sizes = {kSectionElements / 2 + 7, 2 * kSectionElements + 5000};
  CodecHosts separate(layout, sizes, {}), fused(layout, sizes, {});
  separate.Fill(DType::kFloat32, 1);
  fused.values = separate.values;
  separate.Average(DType::kFloat32, kSectionInt8, {{0}, {1}});
  fused.Average(DType::kFloat32, kSectionInt8, {{0, 1}});
  EXPECT_TRUE(fused.values == separate.values);
  EXPECT_TRUE(fused.residuals == separate.residuals);
}

TEST(TensorSections, GroupsKeepSectionsWhole) {
  constexpr std::uint64_t kFull = kSectionElements * sizeof(float);
  CollectiveCall call{.params = Params(DType::kFloat32, ReduceOp::kSum),
                      .bytes_per_rank = {kFull + 112},
                      .tensor_bytes = {40, 0, 60, kFull + 8, 4}};
  const std::vector<SectionGroup> groups = GroupSections(call, 100);
  ASSERT_EQ(groups.size(), 3u);
  EXPECT_EQ(groups[0].section_bytes, (std::vector<std::uint64_t>{40, 60}));
  EXPECT_EQ(groups[1].section_bytes, std::vector{kFull});
  EXPECT_EQ(groups[2].section_bytes, (std::vector<std::uint64_t>{8, 4}));
  EXPECT_EQ(groups[2].offset, kFull + 100);
  EXPECT_EQ(groups[2].bytes, 12u);
}

TEST(TensorSections, PartsCoverASectionAndBalanceTheOwners) {
  constexpr int kOwners = 16;
  std::vector<std::uint64_t> load(kOwners);
  for (std::uint64_t elements = 64; elements <= 8192; elements += 64) {
    std::set<std::pair<std::uint64_t, std::uint64_t>> parts;
    for (int owner = 0; owner < kOwners; ++owner) {
      const SectionPart part = PartOfSection(elements, owner, kOwners);
      parts.emplace(part.begin, part.elements);
      load[owner] += part.elements;
    }
    std::uint64_t end = 0;
    for (const auto& [begin, count] : parts) EXPECT_EQ(begin, std::exchange(end, begin + count));
    EXPECT_EQ(end, elements);
  }
  EXPECT_LT(std::ranges::max(load), std::ranges::min(load) * 5 / 4);
}

}  // namespace
}  // namespace hora
