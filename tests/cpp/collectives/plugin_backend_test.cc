#include "hora/collectives/plugin/plugin_backend.h"

#include <latch>
#include <limits>

#include "collectives/plugin_fake.h"
#include "collectives/plugin_ranks.h"

namespace hora {
namespace {

constexpr std::size_t kPluginChunkBytes = 4096;

class PluginBackendTest : public testing::TestWithParam<int> {
 protected:
  PluginBackendTest() {
    FakeBehavior().reduces = true;
    FakeBehavior().fails_at = 0;
    FakeBehavior().allreduces = 0;
    FakeBehavior().data_movements = 0;
    FakeBehavior().largest = 0;
  }

  const Plugin plugin_{.functions = FakePlugin(), .path = {}, .description = {}};
};

using Floats = std::vector<float>;
ByteStream Stream(Floats& values) {
  return ByteStream({std::as_writable_bytes(std::span(values))});
}
OpParams Sum() { return Params(DType::kFloat32, ReduceOp::kSum); }

TEST_P(PluginBackendTest, ConformsWhenTheLibraryReduces) {
  PluginRanks group(plugin_, GetParam(), kPluginChunkBytes);
  // With two ranks, the library adds floats and hora scales separately, which rounds differently.
  ExpectConformance(group, {.in_rank_order = GetParam() != 2, .edges = {kPluginChunkBytes}});
  EXPECT_EQ(FakeBehavior().allreduces > 0, GetParam() > 1);
}

TEST_P(PluginBackendTest, MatchesReferenceBitwiseWhenTheLibraryOnlyTransfers) {
  FakeBehavior().reduces = false;
  PluginRanks group(plugin_, GetParam(), kPluginChunkBytes);
  ExpectConformance(group, {.in_rank_order = true, .edges = {kPluginChunkBytes, 40'000}});
  EXPECT_EQ(FakeBehavior().allreduces, 0);
}

INSTANTIATE_TEST_SUITE_P(Ranks, PluginBackendTest, testing::Values(1, 2, 3, 4),
                         testing::PrintToStringParamName());

using PluginBackendLogic = PluginBackendTest;
INSTANTIATE_TEST_SUITE_P(Ranks, PluginBackendLogic, testing::Values(3),
                         testing::PrintToStringParamName());

TEST_P(PluginBackendLogic, BoundsStepSize) {
  PluginRanks group(plugin_, GetParam(), kPluginChunkBytes);
  group.RunOk([&](int, CollectiveBackend& backend) {
    std::vector<std::int32_t> values(100'000, 1);
    const ByteStream stream({std::as_writable_bytes(std::span(values))});
    CollectiveCall call =
        AllreduceCall(Params(DType::kInt32, ReduceOp::kSum), group.size(), stream, stream);
    return backend.Execute(call);
  });
  EXPECT_EQ(FakeBehavior().largest, kPluginChunkBytes);
  EXPECT_EQ(FakeBehavior().allreduces, 3 * (400'000 / kPluginChunkBytes + 1));
  ExpectAllgathers(group, {.edges = {kPluginChunkBytes, 100'000}});
  ExpectAlltoalls(group, {.edges = {kPluginChunkBytes, 30'000}});
  ExpectReducescatters(group, {.edges = {kPluginChunkBytes, 100'000}});
  EXPECT_LE(FakeBehavior().largest, kPluginChunkBytes + 3 * 64) << "parts begin at cache lines";
}

// Each rank contributes a NaN with a different payload.
TEST_P(PluginBackendLogic, CanonicalizesNans) {
  PluginRanks group(plugin_, 2, kPluginChunkBytes);  // the library adds floats of two ranks only
  group.RunOk([&](int rank, CollectiveBackend& backend) {
    Floats values = {std::bit_cast<float>(0x7FC00001u + static_cast<unsigned>(rank)), 1};
    CollectiveCall call = AllreduceCall(Sum(), group.size(), Stream(values), Stream(values));
    Status status = backend.Execute(call);
    EXPECT_EQ(std::bit_cast<std::uint32_t>(values[0]), 0x7FC00000u);
    EXPECT_EQ(values[1], static_cast<float>(group.size()));
    return status;
  });
}

// A library may order the operands of an element by its position in the fused buffer.
TEST_P(PluginBackendLogic, ReducesFloatsOfThreeRanksWithOwnKernels) {
  PluginRanks group(plugin_, GetParam(), kPluginChunkBytes);
  group.RunOk([&](int, CollectiveBackend& backend) {
    Floats values(100'000, 1);
    CollectiveCall call = AllreduceCall(Sum(), group.size(), Stream(values), Stream(values));
    return backend.Execute(call);
  });
  EXPECT_EQ(FakeBehavior().allreduces, 0);
}

TEST_P(PluginBackendLogic, ReducesScaledAndAveragedIntegersWithOwnKernels) {
  PluginRanks group(plugin_, GetParam(), kPluginChunkBytes);
  const auto reduce = [&](const OpParams& params) {
    group.RunOk([&](int, CollectiveBackend& backend) {
      std::vector<std::int32_t> values(10, std::numeric_limits<std::int32_t>::max());
      const ByteStream stream({std::as_writable_bytes(std::span(values))});
      CollectiveCall call = AllreduceCall(params, group.size(), stream, stream);
      Status status = backend.Execute(call);
      if (params.reduce_op == ReduceOp::kAverage) {
        EXPECT_EQ(values[3], std::numeric_limits<std::int32_t>::max()) << "the sum wrapped around";
      }
      return status;
    });
  };
  reduce(Params(DType::kInt32, ReduceOp::kSum));
  EXPECT_EQ(FakeBehavior().allreduces, 3);
  reduce(Params(DType::kInt32, ReduceOp::kAverage));
  reduce(Params(DType::kInt32, ReduceOp::kSum, 0.5));
  EXPECT_EQ(FakeBehavior().allreduces, 3);
  EXPECT_EQ(FakeBehavior().data_movements, 6);
}

TEST_P(PluginBackendLogic, FailureIsPermanent) {
  PluginRanks group(plugin_, GetParam(), kPluginChunkBytes, std::chrono::milliseconds(200));
  FakeBehavior().fails_at = 1;
  std::atomic<int> injected_failures = 0;
  const auto statuses = group.Run([&](int, CollectiveBackend& backend) {
    Floats values(10);
    CollectiveCall call = AllreduceCall(Sum(), group.size(), Stream(values), Stream(values));
    const Status first = backend.Execute(call);
    if (first.message().find("injected fault") != std::string::npos) ++injected_failures;
    EXPECT_EQ(backend.Execute(call), first);
    return first;
  });
  for (const Status& status : statuses) {
    EXPECT_EQ(status.code(), StatusCode::kPeerFailed);
    EXPECT_NE(status.message().find("in group 'group"), std::string::npos) << status.message();
    EXPECT_NE(status.message().find("fake: allgather failed: "), std::string::npos);
  }
  EXPECT_EQ(injected_failures, 1);
}

TEST_P(PluginBackendLogic, AbortFailsPendingCalls) {
  PluginRanks group(plugin_, GetParam(), kPluginChunkBytes);
  const auto statuses = group.Run([&](int rank, CollectiveBackend& backend) {
    Floats values(10);
    CollectiveCall call = AllreduceCall(Sum(), group.size(), Stream(values), Stream(values));
    if (rank == 1) group.backend(1).Abort();  // instead of joining the call
    return rank == 1 ? Status::Ok() : backend.Execute(call);
  });
  for (const int rank : {0, 2}) {
    EXPECT_EQ(statuses[rank].code(), StatusCode::kPeerFailed);
    EXPECT_NE(statuses[rank].message().find("aborted"), std::string::npos);
  }
}

TEST_P(PluginBackendLogic, CreateFailsIfRankIsMissing) {
  MemoryStore store;
  const auto created = PluginBackend::Create(plugin_, store,
                                             {.rank = 1,
                                              .size = 2,
                                              .global_ranks = RankMap({4, 7}),
                                              .group = "lonely",
                                              .timeout = std::chrono::milliseconds(50)});
  ASSERT_FALSE(created);
  EXPECT_EQ(created.error().code(), StatusCode::kPeerFailed);
  EXPECT_NE(created.error().message().find("rank 7 cannot join group 'lonely' of 2"),
            std::string::npos)
      << created.error().message();
  EXPECT_NE(created.error().message().find("timed out waiting for key 'fake/lonely/0'"),
            std::string::npos);
}

}  // namespace
}  // namespace hora
