#include "collectives/operands.h"
#include "hora/collectives/shm/nontemporal_copy.h"

namespace hora {
namespace {

enum class Buffers { kInPlace, kWhole, kFragmented };

void ExpectAllreduce(ShmGroup& group, const OpParams& params, std::size_t elements, Buffers layout,
                     std::uint64_t seed) {
  SCOPED_TRACE(testing::Message() << elements << " x " << ToString(params.dtype) << " "
                                  << ToString(params.reduce_op) << ", " << group.size()
                                  << " ranks, layout " << static_cast<int>(layout));
  const auto operands = RandomOperands(params.dtype, elements, group.size(), seed);
  const Bytes expected = Expected(params, operands, group.size());
  const int segments = layout == Buffers::kFragmented ? 300 : 1;
  const std::size_t element = SizeOf(params.dtype);
  std::vector<Bytes> results(operands.size());
  group.RunOk([&](int rank, ShmBackend& backend) {
    SegmentedBuffer in(operands[rank], segments, element, seed);
    // Segmented differently from the input, so that the backend must pair up the segments.
    SegmentedBuffer out(Bytes(operands[rank].size()), segments, element, seed + 1);
    const bool in_place = layout == Buffers::kInPlace;
    CollectiveCall call =
        AllreduceCall(params, group.size(), in.Stream(), in_place ? in.Stream() : out.Stream());
    Status status = backend.Execute(call);
    results[rank] = in_place ? in.Contents() : out.Contents();
    EXPECT_TRUE(in_place || in.Contents() == operands[rank]) << "the input changed";
    return status;
  });
  for (int rank = 0; rank < group.size(); ++rank) {
    EXPECT_TRUE(results[rank] == expected) << "rank " << rank;
  }
}

class ShmAllreduce : public testing::TestWithParam<int> {};

TEST_P(ShmAllreduce, MatchesReferenceAtEverySize) {
  constexpr std::size_t kWindow = 4096, kFloats = kWindow / 4;
  ShmGroup group(GetParam(), kWindow);
  std::uint64_t seed = 1;
  for (const std::size_t elements :
       {std::size_t{0}, std::size_t{1}, std::size_t{2}, std::size_t{15}, std::size_t{16},
        std::size_t{17}, kFloats - 1, kFloats, kFloats + 1, 2 * kFloats - 1, 2 * kFloats,
        2 * kFloats + 1, 4 * kFloats, 4 * kFloats + 17, 5 * kFloats - 3, 37 * kFloats + 3}) {
    for (const Buffers layout : {Buffers::kInPlace, Buffers::kWhole, Buffers::kFragmented}) {
      ExpectAllreduce(group, Params(DType::kFloat32, ReduceOp::kSum), elements, layout, ++seed);
    }
  }
}

TEST_P(ShmAllreduce, MatchesReferenceForTinyMessages) {
  ShmGroup group(GetParam(), 4096);
  for (std::size_t bytes = 1; bytes <= 65; ++bytes) {
    for (const Buffers layout : {Buffers::kInPlace, Buffers::kWhole, Buffers::kFragmented}) {
      ExpectAllreduce(group, Params(DType::kUInt8, ReduceOp::kSum), bytes, layout, bytes);
    }
  }
  for (const DType dtype : {DType::kFloat32, DType::kBFloat16, DType::kInt32}) {
    ExpectAllreduce(group, Params(dtype, ReduceOp::kAverage, 3, 0.1), 14, Buffers::kWhole, 11);
  }
}

TEST_P(ShmAllreduce, MatchesReferenceWithPrefetching) {
  ShmGroup group(GetParam(), 256u << 10);
  for (const Buffers layout : {Buffers::kInPlace, Buffers::kWhole, Buffers::kFragmented}) {
    ExpectAllreduce(group, Params(DType::kFloat32, ReduceOp::kSum), kPrefetchMinBytes / 4 + 7,
                    layout, 77);
  }
}

TEST_P(ShmAllreduce, MatchesReferenceAroundSmallThreshold) {
  ShmGroup group(GetParam(), 256u << 10);
  for (const std::size_t limit : {0u, 1u << 10, 16u << 10, 256u << 10, 1u << 20}) {
    group.Retune({.small_allreduce_bytes = limit});
    for (const std::size_t elements : {limit / 4 + 1, limit / 4, limit / 4 + 2}) {
      ExpectAllreduce(group, Params(DType::kFloat32, ReduceOp::kAverage), elements,
                      Buffers::kInPlace, elements);
    }
  }
}

TEST(ShmSmallAllreduce, LimitFallsWithTheNumberOfRanks) {
  // Only the sliced algorithm publishes `reduced`.
  const auto is_sliced = [](int ranks, std::size_t bytes, std::uint64_t limit) {
    ShmGroup group(ranks, 64u << 10);
    group.Retune({.small_allreduce_bytes = limit});
    ExpectAllreduce(group, Params(DType::kFloat32, ReduceOp::kSum), bytes / 4, Buffers::kWhole, 1);
    return group.board().flags(0).lane(Lane::kBulk).reduced.load() > 0;
  };
  for (const auto& [ranks, largest] : {std::pair{2, 4096u}, {4, 4096u}, {8, 2048u}, {128, 128u}}) {
    EXPECT_FALSE(is_sliced(ranks, largest, kDefaultSmallBytes)) << ranks;
    EXPECT_TRUE(is_sliced(ranks, largest + 4, kDefaultSmallBytes)) << ranks;
  }
  EXPECT_FALSE(is_sliced(8, 4096, 8192));
  EXPECT_TRUE(is_sliced(2, 64, 0));
}

TEST_P(ShmAllreduce, SupportsEveryDtypeAndOp) {
  ShmGroup group(GetParam(), 1024);
  std::uint64_t seed = 500;
  for (int type = 0; type < kDTypeCount; ++type) {
    for (const ReduceOp op : kElementwiseOps) {
      const OpParams params = Params(static_cast<DType>(type), op);
      if (!IsReducible(params.dtype, op)) continue;
      ExpectAllreduce(group, params, 61, Buffers::kWhole, ++seed);
      ExpectAllreduce(group, params, 1501, Buffers::kFragmented, ++seed);
    }
  }
}

TEST_P(ShmAllreduce, AppliesPrescaleAndPostscale) {
  ShmGroup group(GetParam(), 1024);
  for (const DType dtype : {DType::kFloat32, DType::kBFloat16, DType::kInt32}) {
    for (const std::size_t elements : {7u, 3000u}) {
      ExpectAllreduce(group, Params(dtype, ReduceOp::kSum, 0.37, 1.9), elements, Buffers::kInPlace,
                      9);
      ExpectAllreduce(group, Params(dtype, ReduceOp::kAverage, 3, 0.1), elements, Buffers::kWhole,
                      10);
    }
  }
}

INSTANTIATE_TEST_SUITE_P(Ranks, ShmAllreduce, testing::Values(1, 2, 3, 4, 7),
                         testing::PrintToStringParamName());

// Writes out the additions, so that the reference does not depend on the kernels.
TEST(ShmAllreduceOrder, AddsInRankOrder) {
  constexpr int kSize = 3;
  constexpr std::size_t kElements = 5000;
  std::vector<std::vector<float>> operands(kSize, std::vector<float>(kElements));
  Random random(3);
  for (auto& operand : operands) {
    for (float& value : operand) value = random.Between(-1e3f, 1e3f);
  }
  std::vector<float> expected(kElements);
  for (std::size_t i = 0; i < kElements; ++i) {
    expected[i] = operands[0][i] + operands[1][i] + operands[2][i];
  }
  ShmGroup group(kSize, 4096);
  group.RunOk([&](int rank, ShmBackend& backend) {
    const ByteStream stream({std::as_writable_bytes(std::span(operands[rank]))});
    CollectiveCall call =
        AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), kSize, stream, stream);
    return backend.Execute(call);
  });
  for (const auto& result : operands) EXPECT_EQ(result, expected);
}

}  // namespace
}  // namespace hora
