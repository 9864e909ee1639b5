#include "hora/collectives/compressed_backend.h"

#include <array>
#include <cmath>
#include <limits>
#include <numeric>

#include "collectives/operands.h"

namespace hora {
namespace {

using Floats = std::vector<float>;
using ByRank = std::vector<Floats>;

constexpr Compression kUncompressed{};
constexpr Compression kInt8{.codec = Codec::kInt8, .feedback = true, .inside_hosts = true};
constexpr Compression kInt4{.codec = Codec::kInt4, .feedback = true, .inside_hosts = true};
constexpr Compression kTop{
    .codec = Codec::kTopK, .feedback = true, .inside_hosts = true, .share = 0.05f};
constexpr Compression kCodecs[] = {
    {.codec = Codec::kBFloat16, .inside_hosts = true},
    {.codec = Codec::kFloat16, .inside_hosts = true},
    kInt8,
    kInt4,
    {.codec = Codec::kOneBit, .feedback = true, .inside_hosts = true},
    kTop};

// The bytes that all ranks send, and those that alltoalls send from rack 0 to other racks.
struct SentBytes {
  std::uint64_t total = 0;
  std::uint64_t from_first_rack = 0;
};

// Forwards to a backend that the group owns, and counts the bytes.
class ByteCountingBackend final : public CollectiveBackend {
 public:
  ByteCountingBackend(CollectiveBackend& backend, std::vector<int> racks, SentBytes& sent)
      : backend_(backend), racks_(std::move(racks)), sent_(sent) {}
  std::string_view name() const override { return backend_.name(); }
  bool Supports(const OpParams& params) const override { return backend_.Supports(params); }
  void Retune(const Tuning& tuning) override { backend_.Retune(tuning); }
  Status Execute(CollectiveCall& call) override {
    const int copies = call.params.kind == OpKind::kAllgather ? call.size - 1 : 1;
    sent_.total += copies * std::reduce(call.bytes_per_rank.begin(), call.bytes_per_rank.end());
    const std::size_t ranks = racks_.size();
    for (std::size_t i = 0; call.params.kind == OpKind::kAlltoall && i < ranks * ranks; ++i) {
      const bool leaves = racks_[i / ranks] == 0 && racks_[i % ranks] != 0;
      if (leaves) sent_.from_first_rack += call.bytes_per_rank[i];
    }
    return backend_.Execute(call);
  }

 private:
  CollectiveBackend& backend_;
  const std::vector<int> racks_;
  SentBytes& sent_;
};

// A group that repeatedly averages tensors of the given sizes.
class Ranks {
 public:
  Ranks(int size, std::vector<std::size_t> tensors, bool inside_host = true,
        const std::vector<int>& racks = {})
      : group_(size, 64u << 10), tensors_(std::move(tensors)) {
    group_.RunOk([&](int rank, ShmBackend& backend) {
      backends_[rank] = std::make_unique<CompressedBackend>(
          std::make_unique<ByteCountingBackend>(backend, racks, sent_[rank]), rank, inside_host,
          racks);
      return Status::Ok();
    });
    residuals_.assign(static_cast<std::size_t>(size), Floats(elements()));
  }

  std::size_t elements() const {
    return std::accumulate(tensors_.begin(), tensors_.end(), std::size_t{0});
  }
  const ByRank& residuals() const { return residuals_; }
  const SentBytes& sent() const { return sent_[0]; }

  // Returns the average and expects it to be bitwise equal on all ranks.
  Floats Average(const Compression& compression, const ByRank& operands,
                 const RankSet& absent = {}) {
    return Repeat(1, compression, operands, absent);
  }

  // Averages `times` times and returns the last result.
  Floats Repeat(int times, const Compression& compression, const ByRank& operands,
                const RankSet& absent = {}) {
    ByRank results = operands;
    group_.RunOk([&](int rank, ShmBackend&) {
      Status status;
      for (int i = 0; status.ok() && i < times; ++i) {
        results[rank] = operands[rank];
        status = AverageOnce(rank, compression, results[rank], absent);
      }
      return status;
    });
    for (const Floats& result : results) {
      EXPECT_EQ(std::memcmp(result.data(), results[0].data(), 4 * result.size()), 0)
          << "ranks differ: " << ToString(compression);
    }
    return results[0];
  }

 private:
  Status AverageOnce(int rank, const Compression& compression, Floats& values,
                     const RankSet& absent) {
    OpParams params = Params(DType::kFloat32, ReduceOp::kAverage);
    params.compression = compression;
    const ByteStream stream = Parts(values);
    CollectiveCall call = AllreduceCall(params, group_.size(), stream, stream);
    call.absent = absent;
    if (compression.feedback) call.residuals = Parts(residuals_[rank]);
    return backends_[rank]->Execute(call);
  }

  ByteStream Parts(Floats& values) const {
    std::vector<std::span<std::byte>> parts;
    std::size_t begin = 0;
    for (const std::size_t tensor : tensors_) {
      parts.push_back(std::as_writable_bytes(std::span(values).subspan(begin, tensor)));
      begin += tensor;
    }
    return ByteStream(std::move(parts));
  }

  ShmGroup group_;
  std::vector<std::size_t> tensors_;
  std::vector<std::unique_ptr<CompressedBackend>> backends_ =
      std::vector<std::unique_ptr<CompressedBackend>>(16);
  ByRank residuals_;
  std::array<SentBytes, 16> sent_{};
};

// Returns operands that are correlated across ranks, like gradients.
ByRank Operands(int ranks, std::size_t elements, std::uint64_t seed) {
  ByRank operands(static_cast<std::size_t>(ranks), Floats(elements));
  Random random(seed);
  Floats common(elements);
  for (float& value : common) value = random.Between(-1, 1) * random.Between(0, 2);
  for (Floats& operand : operands) {
    for (std::size_t i = 0; i < elements; ++i) operand[i] = common[i] + random.Between(-1, 1);
  }
  return operands;
}

std::vector<double> Mean(const ByRank& operands) {
  std::vector<double> mean(operands[0].size());
  for (const Floats& operand : operands) {
    for (std::size_t i = 0; i < mean.size(); ++i) {
      mean[i] += operand[i] / static_cast<double>(operands.size());
    }
  }
  return mean;
}

double RelativeError(const std::vector<double>& expected, const Floats& got) {
  double squared_error = 0, squared_norm = 0;
  for (std::size_t i = 0; i < expected.size(); ++i) {
    squared_error += std::pow(expected[i] - got[i], 2);
    squared_norm += std::pow(expected[i], 2);
  }
  return squared_norm == 0 ? 0 : std::sqrt(squared_error / squared_norm);
}

TEST(CompressedBackend, TopKSumKeepsEveryRanksLargestElements) {
  Ranks ranks(4, {80});
  ByRank operands(4, Floats(80));
  for (std::size_t rank = 0; rank < 4; ++rank) operands[rank][rank] = 1;
  const Floats average = ranks.Average(kTop, operands);  // each rank selects four elements
  for (std::size_t i = 0; i < 80; ++i) EXPECT_EQ(average[i], i < 4 ? 0.25f : 0.0f) << i;
}

TEST(CompressedBackend, SendsFewerBytesThanFloatRingAllreduce) {
  const auto saved = [](int size, Codec codec) {
    Ranks ranks(size, {1u << 16});
    const float share = codec == Codec::kTopK ? 0.01f : 0;
    ranks.Average({.codec = codec, .inside_hosts = true, .share = share},
                  Operands(size, ranks.elements(), 1));
    return 2.0 * (size - 1) * sizeof(float) * ranks.elements() / ranks.sent().total;
  };
  EXPECT_EQ(saved(4, Codec::kBFloat16), 2);
  EXPECT_GE(saved(4, Codec::kInt8), 3.9);
  EXPECT_GE(saved(4, Codec::kInt4), 7.3);
  EXPECT_GE(saved(4, Codec::kOneBit), 25);
  EXPECT_GE(saved(4, Codec::kTopK), 55);
  EXPECT_GE(saved(8, Codec::kTopK), 55);
}

TEST(CompressedBackend, ResultIsBitwiseEqualOnAllRanks) {
  for (const int size : {2, 3, 5, 8}) {
    for (const std::vector<std::size_t>& tensors :
         {std::vector<std::size_t>{1}, {63, 0, 1, 1000}, {4097, 5, 20000}}) {
      Ranks ranks(size, tensors);
      for (const Compression& compression : kCodecs) {
        const ByRank operands = Operands(size, ranks.elements(), 3);
        EXPECT_LT(RelativeError(Mean(operands), ranks.Average(compression, operands)), 1.2)
            << ToString(compression);
      }
    }
  }
}

TEST(CompressedBackend, ErrorDoesNotGrowWithGroupSize) {
  const auto error = [](const Compression& compression, int size) {
    Ranks ranks(size, {30000});
    const ByRank operands = Operands(size, ranks.elements(), 5);
    return RelativeError(Mean(operands), ranks.Average(compression, operands));
  };
  for (const Compression& compression : {kInt8, kInt4}) {
    EXPECT_LE(error(compression, 8), 1.1 * error(compression, 2)) << ToString(compression);
  }
}

TEST(CompressedBackend, EachSliceLeavesARackOnce) {
  for (const std::vector<int>& racks :
       {std::vector{0, 0, 0, 0, 1, 1, 1, 1}, {1, 0, 1, 0, 1, 0, 1, 0}, {0, 0, 0, 7, 3, 3, 3, 3}}) {
    Ranks ranks(8, {1u << 16}, /*inside_host=*/true, racks);
    const ByRank operands = Operands(8, ranks.elements(), 1);
    const Floats average =
        ranks.Average({.codec = Codec::kBFloat16, .inside_hosts = true}, operands);
    EXPECT_LT(RelativeError(Mean(operands), average), 0.004);
    const auto other_owners = static_cast<std::size_t>(8 - std::ranges::count(racks, 0));
    EXPECT_EQ(ranks.sent().from_first_rack, 2 * ranks.elements() / 8 * other_owners);
  }
}

void ExpectResultsPlusResidualsEqualExactSum(const std::vector<int>& racks) {
  for (const Compression& compression : kCodecs) {
    if (!compression.feedback) continue;
    Ranks ranks(4, {3000, 700, 1}, /*inside_host=*/true, racks);
    std::vector<double> expected(ranks.elements()), got(ranks.elements());
    for (std::uint64_t step = 0; step < 30; ++step) {
      const ByRank operands = Operands(4, ranks.elements(), step);
      const Floats result = ranks.Average(compression, operands);
      const std::vector<double> mean = Mean(operands);
      for (std::size_t i = 0; i < expected.size(); ++i) {
        expected[i] += mean[i];
        got[i] += result[i];
      }
    }
    for (std::size_t i = 0; i < expected.size(); ++i) {
      double pending = 0;
      for (const Floats& residuals : ranks.residuals()) pending += residuals[i];
      ASSERT_NEAR(got[i] + pending, expected[i], 1e-4) << ToString(compression);
    }
  }
}

TEST(CompressedBackend, ResultsPlusResidualsEqualExactSum) {
  for (const std::vector<int>& racks : {std::vector<int>{}, {0, 1, 0, 1}, {2, 0, 0, 1}}) {
    ExpectResultsPlusResidualsEqualExactSum(racks);
  }
}

TEST(CompressedBackend, ResidualsDecayToZeroWithZeroGradients) {
  for (const Compression& compression : kCodecs) {
    Ranks ranks(2, {300});
    ranks.Average(compression, Operands(2, ranks.elements(), 1));
    const ByRank zeros(2, Floats(ranks.elements()));
    EXPECT_EQ(ranks.Repeat(10'000, compression, zeros), zeros[0]) << ToString(compression);
    EXPECT_EQ(ranks.residuals(), zeros) << ToString(compression);
  }
}

TEST(CompressedBackend, OverflowReachesResultAndLeavesResidualsUnchanged) {
  for (const Compression& compression : kCodecs) {
    Ranks overflowed(3, {940}), control(3, {940});
    const ByRank first = Operands(3, overflowed.elements(), 1);
    ByRank second = Operands(3, overflowed.elements(), 2);
    const ByRank third = Operands(3, overflowed.elements(), 3);
    overflowed.Average(compression, first);
    control.Average(compression, first);
    second[1][500] = std::numeric_limits<float>::infinity();
    const Floats result = overflowed.Average(compression, second);
    EXPECT_FALSE(std::isfinite(result[500])) << ToString(compression);
    EXPECT_EQ(overflowed.residuals(), control.residuals()) << ToString(compression);
    EXPECT_EQ(overflowed.Average(compression, third), control.Average(compression, third))
        << ToString(compression);
  }
}

TEST(CompressedBackend, Float16AverageDoesNotOverflow) {
  Ranks ranks(8, {100});
  const Compression half{.codec = Codec::kFloat16, .inside_hosts = true};
  const Floats result = ranks.Average(half, ByRank(8, Floats(100, 20000.0f)));
  EXPECT_EQ(result, Floats(100, 20000.0f));
}

TEST(CompressedBackend, ForwardsIneligibleCallsUncompressed) {
  Ranks ranks(2, {1000});
  const ByRank operands = Operands(2, ranks.elements(), 1);
  const Floats exact = ranks.Average(kUncompressed, operands);
  Compression between_hosts = kInt4;
  between_hosts.inside_hosts = false;
  EXPECT_EQ(ranks.Average(between_hosts, operands), exact);
  EXPECT_NE(ranks.Average(kInt4, operands), exact);
  // An absent rank disables compression.
  const Floats without_rank_1 = ranks.Average(kInt4, operands, RankSet::Of({1}));
  for (std::size_t i = 0; i < without_rank_1.size(); ++i)
    ASSERT_EQ(without_rank_1[i], operands[0][i] / 2);

  Ranks hosts(2, {1000}, /*inside_host=*/false);
  EXPECT_NE(hosts.Average(between_hosts, operands), exact);
}

}  // namespace
}  // namespace hora
