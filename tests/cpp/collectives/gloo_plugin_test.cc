// Tests the Gloo plugin over hora's links, with ranks as threads.
#include <latch>

#include "collectives/plugin_ranks.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

constexpr std::size_t kGlooChunkBytes = 32u << 10;

class GlooPlugin : public testing::TestWithParam<int> {
 protected:
  void SetUp() override {
    if (!std::filesystem::exists(PluginDirectory() / "hora_gloo.so")) {
      GTEST_SKIP() << "hora was built without Gloo (Debian: libgloo-dev)";
    }
    auto plugin = OpenPlugin("gloo", PluginDirectory());
    ASSERT_TRUE(plugin) << plugin.error().ToString();
    plugin_ = *plugin;
  }

  Plugin plugin_;
};

TEST_P(GlooPlugin, Conforms) {
  PluginRanks group(plugin_, GetParam(), kGlooChunkBytes);
  ASSERT_TRUE(group.complete());
  // With two ranks, the library adds and hora scales separately, which rounds differently.
  ExpectConformance(group, {.in_rank_order = GetParam() != 2, .edges = {kGlooChunkBytes}});
}

INSTANTIATE_TEST_SUITE_P(Ranks, GlooPlugin, testing::Values(1, 2),
                         testing::PrintToStringParamName());
INSTANTIATE_TEST_SUITE_P(RanksExtended, GlooPlugin, testing::Values(3, 4),
                         testing::PrintToStringParamName());

// With two ranks, both directions of the ring share one link.
using GlooPluginOfTwo = GlooPlugin;
INSTANTIATE_TEST_SUITE_P(Ranks, GlooPluginOfTwo, testing::Values(2),
                         testing::PrintToStringParamName());

TEST_P(GlooPluginOfTwo, ReducesLargeBuffers) {
  PluginRanks group(plugin_, GetParam(), 16u << 20);
  ASSERT_TRUE(group.complete());
  for (const std::size_t count : {16'385u, 131'072u, 131'073u, 524'288u, 1'500'001u}) {
    const auto statuses = group.Run([&](int rank, CollectiveBackend& backend) {
      std::vector<std::int32_t> values(count);
      for (std::size_t i = 0; i < count; ++i) values[i] = static_cast<std::int32_t>(i) * (rank + 1);
      const ByteStream stream({std::as_writable_bytes(std::span(values))});
      CollectiveCall call =
          AllreduceCall(Params(DType::kInt32, ReduceOp::kSum), group.size(), stream, stream);
      const Status status = backend.Execute(call);
      for (std::size_t i = 0; i < count; ++i) {
        if (values[i] != static_cast<std::int32_t>(i) * 3) {
          ADD_FAILURE() << "element " << i << " of " << count << " on rank " << rank;
          break;
        }
      }
      return status;
    });
    for (const Status& status : statuses) EXPECT_OK(status);
  }
}

using GlooPluginFailure = GlooPlugin;
INSTANTIATE_TEST_SUITE_P(Ranks, GlooPluginFailure, testing::Values(3),
                         testing::PrintToStringParamName());

TEST_P(GlooPluginFailure, DescriptionContainsVersion) {
  EXPECT_NE(plugin_.description.find("Gloo 0."), std::string::npos) << plugin_.description;
}

// Ranks 0 and 1 run an operation that rank 2 never joins. The first rank to fail must name rank 2.
void ExpectFailure(PluginRanks& group, const std::function<void()>& inject_fault,
                   StatusCode first = StatusCode::kPeerFailed) {
  const auto statuses = group.Run([&](int rank, CollectiveBackend& backend) {
    if (rank == 2) {
      inject_fault();
      return Status::Ok();
    }
    std::vector<float> values(100'000);
    const ByteStream stream({std::as_writable_bytes(std::span(values))});
    CollectiveCall call =
        AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), group.size(), stream, stream);
    const Status status = backend.Execute(call);
    EXPECT_EQ(backend.Execute(call), status);
    return status;
  });
  bool is_named = false;
  for (const int rank : {0, 1}) {
    const Status& status = statuses[rank];
    const bool is_first = status.code() == first;
    EXPECT_TRUE(is_first || status.code() == StatusCode::kPeerFailed) << status.ToString();
    is_named |= is_first && status.message().find("rank 2") != std::string::npos;
  }
  EXPECT_TRUE(is_named) << statuses[0].ToString() << '\n' << statuses[1].ToString();
}

TEST_P(GlooPluginFailure, AbortFailsAllRanks) {
  PluginRanks group(plugin_, GetParam(), kGlooChunkBytes);
  ASSERT_TRUE(group.complete());
  ExpectFailure(group, [&] { group.AbortLinks(); });
}

TEST_P(GlooPluginFailure, ClosedConnectionFailsOtherRanks) {
  PluginRanks group(plugin_, GetParam(), kGlooChunkBytes);
  ASSERT_TRUE(group.complete());
  ExpectFailure(group, [&] { group.CloseLinksOf(2); });
}

TEST_P(GlooPluginFailure, MissingRankTimesOut) {
  PluginRanks group(plugin_, GetParam(), kGlooChunkBytes, std::chrono::milliseconds(300));
  ASSERT_TRUE(group.complete());
  ExpectFailure(
      group, [] {}, StatusCode::kStalled);
}

}  // namespace
}  // namespace hora
