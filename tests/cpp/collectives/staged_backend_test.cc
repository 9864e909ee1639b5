// Tests that StagedBackend gives device tensors the results that its inner backend gives host ones.
#include <algorithm>

#include "collectives/staged_ranks.h"
#include "hora/collectives/adasum.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

class StagedConformance : public testing::TestWithParam<int> {};

TEST_P(StagedConformance, PassesOverSharedMemory) {
  StagedRanks group(ShmBackends(GetParam()), kStagedChunk);
  ExpectConformance(group, {.in_rank_order = true, .edges = {kStagedChunk}});
}

INSTANTIATE_TEST_SUITE_P(Ranks, StagedConformance, testing::Values(2),
                         testing::PrintToStringParamName());
INSTANTIATE_TEST_SUITE_P(RanksExtended, StagedConformance, testing::Values(1, 3),
                         testing::PrintToStringParamName());

// In the basic tier, GpuLayouts covers staging over TCP.
using StagedConformanceExtended = StagedConformance;

TEST_P(StagedConformanceExtended, PassesOverTcp) {
  StagedRanks group(TcpBackends(GetParam()), kStagedChunk);
  ExpectConformance(group, {.in_rank_order = true, .edges = {kStagedChunk, 3 * kStagedChunk}});
}

INSTANTIATE_TEST_SUITE_P(Ranks, StagedConformanceExtended, testing::Values(1, 2, 3),
                         testing::PrintToStringParamName());

TEST(StagedBackend, SupportsInnerOperationsAndAdasum) {
  StagedRanks group(ShmBackends(1), kStagedChunk);
  CollectiveBackend& backend = group.backend(0);
  EXPECT_TRUE(backend.Supports(Params(DType::kBFloat16, ReduceOp::kAverage)));
  EXPECT_FALSE(backend.Supports(Params(DType::kBool, ReduceOp::kAverage)));
  EXPECT_TRUE(backend.Supports(Params(DType::kFloat16, ReduceOp::kAdasum)));
  EXPECT_FALSE(backend.Supports(Params(DType::kInt32, ReduceOp::kAdasum)));
}

// --- Calls of the inner backend ------------------------------------------------------------------

// A single-rank backend that inverts every input byte and records the size of each call.
class InvertingBackend final : public CollectiveBackend {
 public:
  explicit InvertingBackend(std::vector<std::uint64_t>& bytes) : bytes_(bytes) {}

  std::string_view name() const override { return "negation"; }
  bool Supports(const OpParams& params) const override {
    return params.device.type == DeviceType::kCpu;
  }
  void Retune(const Tuning& tuning) override { bytes_.push_back(tuning.chunk_bytes); }
  Status Execute(CollectiveCall& call) override {
    EXPECT_EQ(call.params.device, Device{});
    if (call.bytes_per_rank.empty()) return Status::Ok();
    bytes_.push_back(call.bytes_per_rank[0]);
    Bytes bytes(call.inputs[0].size());
    call.inputs[0].Gather(0, bytes);
    for (std::byte& byte : bytes) byte = ~byte;
    call.outputs[0].Scatter(0, bytes);
    return Status::Ok();
  }

 private:
  std::vector<std::uint64_t>& bytes_;
};

class StagedChunks : public testing::Test {
 protected:
  // Returns the sizes of the inner calls for a batch of `bytes` bytes in `segments` segments.
  std::vector<std::uint64_t> ChunkSizes(OpKind kind, std::size_t bytes, int segments,
                                        std::size_t chunk_bytes = kStagedChunk,
                                        bool in_place = false) {
    std::vector<std::uint64_t> sizes;
    Backends inner;
    inner.push_back(std::make_unique<InvertingBackend>(sizes));
    StagedRanks group(std::move(inner), chunk_bytes);
    const Bytes contents = RandomBytes(bytes, bytes + 1);
    SegmentedBuffer in(contents, segments, 1, 5), out(Bytes(bytes), segments, 1, 6);
    CollectiveCall call = AllreduceCall(Params(DType::kUInt8, ReduceOp::kSum), 1, in.Stream(),
                                        in_place ? in.Stream() : out.Stream());
    call.params.kind = kind;
    call.params.root_rank = 0;
    const Status status = group.backend(0).Execute(call);
    EXPECT_OK(status);
    launches_ = group.device().launches();
    if (in_place) return sizes;
    Bytes negated = contents;
    for (std::byte& byte : negated) byte = ~byte;
    EXPECT_TRUE(out.Contents() == negated) << bytes << " bytes in " << segments << " segments";
    return sizes;
  }

  int launches_ = 0;  // kernel launches of the last batch
};

TEST_F(StagedChunks, AreEvenAndIndependentOfSegments) {
  for (const OpKind kind : {OpKind::kAllreduce, OpKind::kBroadcast}) {
    for (const std::size_t bytes :
         {std::size_t{0}, std::size_t{1}, kStagedChunk - 1, kStagedChunk, kStagedChunk + 1,
          2 * kStagedChunk - 1, 2 * kStagedChunk, 2 * kStagedChunk + 1, 3 * kStagedChunk,
          3 * kStagedChunk + 1, 9 * kStagedChunk + 65}) {
      const auto sizes = ChunkSizes(kind, bytes, 1);
      EXPECT_EQ(sizes, ChunkSizes(kind, bytes, 40)) << "the chunks depend on the segments";
      EXPECT_EQ(sizes.size(), std::max<std::size_t>(1, (bytes + kStagedChunk - 1) / kStagedChunk))
          << bytes;
      EXPECT_EQ(std::accumulate(sizes.begin(), sizes.end(), std::uint64_t{0}), bytes);
      for (std::size_t i = 0; i + 1 < sizes.size(); ++i) {
        EXPECT_EQ(sizes[i], sizes[0]);
        EXPECT_EQ(sizes[i] % 64, 0u) << "a chunk boundary may split an element";
        EXPECT_LE(sizes[i], kStagedChunk);
      }
    }
  }
}

TEST_F(StagedChunks, AreAtLeastOneCacheLine) {
  EXPECT_EQ(ChunkSizes(OpKind::kAllreduce, 200, 3, 1), (std::vector<std::uint64_t>{64, 64, 64, 8}));
}

TEST_F(StagedChunks, AreNotUsedForAlltoallOrAllgather) {
  EXPECT_EQ(ChunkSizes(OpKind::kAlltoall, 3 * kStagedChunk, 4),
            std::vector<std::uint64_t>{3 * kStagedChunk});
  EXPECT_EQ(ChunkSizes(OpKind::kAllgather, 3 * kStagedChunk, 4),
            std::vector<std::uint64_t>{3 * kStagedChunk});
}

TEST_F(StagedChunks, NeedOneLaunchPerDirection) {
  ChunkSizes(OpKind::kAllreduce, kStagedChunk, 40);
  EXPECT_EQ(launches_, 2);
  ChunkSizes(OpKind::kBroadcast, kStagedChunk, 40, kStagedChunk, /*in_place=*/true);
  EXPECT_EQ(launches_, 1) << "an in-place root needs no copy back";
}

TEST(StagedBackend, ForwardsBarrierAndDoesNotRetuneInner) {
  std::vector<std::uint64_t> seen;
  Backends inner;
  inner.push_back(std::make_unique<InvertingBackend>(seen));
  StagedRanks group(std::move(inner), kStagedChunk);
  group.Retune({.chunk_bytes = 12345});
  EXPECT_EQ(seen, std::vector<std::uint64_t>{12345});  // by DeviceRank, once
  CollectiveCall barrier{.params = {.kind = OpKind::kBarrier}};
  EXPECT_OK(group.backend(0).Execute(barrier));
}

TEST(StagedBackend, RetainsLittlePinnedMemory) {
  StagedRanks group(ShmBackends(2), kStagedChunk);
  ExpectMixedOps(group, {.edges = {kStagedChunk}}, 200);
  // Two ranks with four chunks each, and whole calls of powers of two up to 64 KiB.
  EXPECT_LE(group.device().allocated_pinned(), 2u * 4 * 5);
}

// The ranks have different limits, and so different numbers of chunks in flight.
TEST(StagedBackend, PinsNoMoreThanTheLimitOrOneChunk) {
  constexpr std::size_t kBytes = 100 * kStagedChunk;
  const std::vector<Bytes> operands = {RandomBytes(kBytes, 1), RandomBytes(kBytes, 2)};
  Bytes sums(kBytes);
  for (std::size_t i = 0; i < kBytes; ++i) {
    sums[i] = static_cast<std::byte>(std::to_integer<int>(operands[0][i]) +
                                     std::to_integer<int>(operands[1][i]));
  }
  TcpRanks group(2);
  group.RunOk([&](int rank, CollectiveBackend& inner) {
    const auto own = static_cast<std::size_t>(rank);
    const std::size_t chunks = 5 * own;
    const auto device = std::make_shared<SimulatedDevice>();
    const OwnedStream stream = OwnedStream::Create(device, 0, false).value();
    Bytes values = operands[own], input = values;
    std::vector<Bytes> gathered(2, Bytes(kBytes));
    const ByteStream memory({std::span(values)});
    CollectiveCall reduce = AllreduceCall(Params(DType::kUInt8, ReduceOp::kSum), 2, memory, memory);
    CollectiveCall gather =
        AllgatherCall(ByteStream({std::span(input)}),
                      {ByteStream({std::span(gathered[0])}), ByteStream({std::span(gathered[1])})});
    StagedBackend staged(device, 0, std::make_shared<PinnedPool>(device, chunks * kStagedChunk),
                         inner, {.rank = rank, .chunk_bytes = kStagedChunk});
    for (CollectiveCall* const call : {&reduce, &gather}) {
      call->stream = stream.get();
      EXPECT_OK(staged.Execute(*call));
      EXPECT_LE(device->allocated_pinned(), std::max<std::size_t>(chunks, 1));
    }
    EXPECT_EQ(device->largest_pinned(), kStagedChunk);
    EXPECT_OK(DrainStream(*device, 0, stream.get(), std::chrono::seconds(60), Status::Ok));
    EXPECT_TRUE(values == sums);
    EXPECT_TRUE(gathered == operands);
    return Status::Ok();
  });
}

// --- Adasum --------------------------------------------------------------------------------------

class StagedAdasum : public testing::TestWithParam<DType> {};

// Runs Adasum on host tensors and on device tensors, and compares the results.
TEST_P(StagedAdasum, MatchesHostResultBitwise) {
  constexpr int kRanks = 3;
  const std::size_t element = SizeOf(GetParam());
  const std::vector<std::uint64_t> tensors = {7 * element, 0, 3000 * element, element};
  const std::size_t elements = 3008;
  for (const RankSet& absent : {RankSet(), RankSet::Of(1)}) {
    for (const bool in_place : {false, true}) {
      const auto operands = RandomOperands(GetParam(), elements, kRanks, 3);
      std::vector<Bytes> host_results(kRanks), device_results(kRanks);
      const auto run = [&](int rank, std::vector<Bytes>& results, const auto& execute) {
        SegmentedBuffer in(operands[rank], 5, element, 1),
            out(Bytes(operands[rank].size()), 4, element, 2);
        CollectiveCall call = AllreduceCall(Params(GetParam(), ReduceOp::kAdasum, 0.5, 3), kRanks,
                                            in.Stream(), in_place ? in.Stream() : out.Stream());
        call.absent = absent;
        call.tensor_bytes = tensors;
        const Status status = execute(call);
        results[rank] = in_place ? in.Contents() : out.Contents();
        return status;
      };
      ShmGroup host(kRanks, 1024);
      host.RunOk([&](int rank, ShmBackend& backend) {
        return run(rank, host_results, [&](auto& call) { return RunAdasum(backend, rank, call); });
      });
      StagedRanks staged(ShmBackends(kRanks), kStagedChunk);
      staged.RunOk([&](int rank, CollectiveBackend& backend) {
        return run(rank, device_results, [&](auto& call) { return backend.Execute(call); });
      });
      EXPECT_TRUE(device_results == host_results);
      EXPECT_TRUE(device_results[0] == device_results[1]);
    }
  }
}

INSTANTIATE_TEST_SUITE_P(Types, StagedAdasum,
                         testing::Values(DType::kFloat16, DType::kBFloat16, DType::kFloat32,
                                         DType::kFloat64),
                         [](const auto& tested) { return std::string(ToString(tested.param)); });

}  // namespace
}  // namespace hora
