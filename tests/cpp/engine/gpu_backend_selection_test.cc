#include "hora/engine/lanes/gpu_backend_selection.h"

#include <gtest/gtest.h>

#include <string>
#include <vector>

namespace hora {
namespace {

GpuCapabilities CapsOf(int gpu, const std::string& requested = "auto", int version = 22809) {
  return {.requested = requested,
          .gpu = "GPU-" + std::to_string(gpu),
          .nccl_version = version,
          .nccl_error = version == 0 ? "libnccl.so.2 is not installed" : "",
          .error = {}};
}

Result<GpuBackendSelection> Select(const std::vector<GpuCapabilities>& all_caps,
                                   std::vector<int> hosts = {}, const RankMap& global_ranks = {},
                                   bool flat = false) {
  if (hosts.empty()) hosts = {static_cast<int>(all_caps.size())};
  return SelectGpuBackend(all_caps, global_ranks, HostLayout(std::move(hosts)), flat);
}

std::string SharedGpuText(const std::string& ranks) {
  return ranks +
         " share a GPU. To give each rank its own GPU, call hvd.set_device() before the script "
         "uses CUDA, write \"cuda\" instead of \"cuda:0\", and start at most one rank per GPU";
}

void ExpectStaged(const Result<GpuBackendSelection>& selection,
                  const std::string& fallback_reason) {
  ASSERT_TRUE(selection) << selection.error().ToString();
  EXPECT_EQ(selection->backend, GpuBackend::kStaged);
  EXPECT_EQ(selection->fallback_reason, fallback_reason);
}

void ExpectFailure(const Result<GpuBackendSelection>& selection, StatusCode code,
                   const std::string& text) {
  ASSERT_FALSE(selection);
  EXPECT_EQ(selection.error().code(), code);
  EXPECT_EQ(selection.error().message(), text);
}

TEST(GpuBackendSelection, SelectsNcclIfEveryRankHasItsOwnGpu) {
  for (const char* requested : {"auto", "nccl"}) {
    for (const int ranks : {1, 4}) {
      std::vector<GpuCapabilities> all_caps;
      for (int rank = 0; rank < ranks; ++rank) all_caps.push_back(CapsOf(rank, requested));
      const auto selection = Select(all_caps);
      ASSERT_TRUE(selection);
      EXPECT_EQ(selection->backend, GpuBackend::kNccl);
      EXPECT_EQ(selection->fallback_reason, "");
    }
  }
}

TEST(GpuBackendSelection, PreferredNcclSpansHostsAndFallsBackToStaging) {
  const GpuCapabilities first = CapsOf(0, "prefer-nccl"), second = CapsOf(1, "prefer-nccl");
  EXPECT_EQ(Select({first, second}, {1, 1}).value().backend, GpuBackend::kNccl);
  ExpectStaged(Select({first, first, second}, {2, 1}), SharedGpuText("ranks 0-1"));
}

TEST(GpuBackendSelection, StagesIfRequested) {
  ExpectStaged(Select({CapsOf(0, "staged"), CapsOf(1, "staged", 0)}), "");
}

TEST(GpuBackendSelection, StagesIfRanksShareAGpu) {
  ExpectStaged(Select({CapsOf(0), CapsOf(1), CapsOf(0)}), SharedGpuText("ranks 0, 2"));
}

TEST(GpuBackendSelection, StagesIfNcclIsMissing) {
  ExpectStaged(Select({CapsOf(0), CapsOf(1, "auto", 0)}),
               "rank 1 has no NCCL: libnccl.so.2 is not installed");
  ExpectStaged(Select({CapsOf(0, "auto", 0)}), "rank 0 has no NCCL: libnccl.so.2 is not installed");
}

TEST(GpuBackendSelection, StagesIfNcclVersionsDiffer) {
  ExpectStaged(Select({CapsOf(0), CapsOf(1, "auto", 22703), CapsOf(2)}),
               "the ranks have different versions: NCCL 2.28.9 on ranks 0, 2, NCCL 2.27.3 on "
               "rank 1");
}

TEST(GpuBackendSelection, IsHierarchicalAcrossHosts) {
  const std::vector<GpuCapabilities> all_caps = {CapsOf(0), CapsOf(1), CapsOf(2)};
  const auto selection = Select(all_caps, {2, 1});
  ASSERT_TRUE(selection);
  EXPECT_EQ(selection->backend, GpuBackend::kHierarchical);
  const auto flat = Select(all_caps, {2, 1}, {}, /*flat=*/true);
  ASSERT_TRUE(flat);
  EXPECT_EQ(flat->backend, GpuBackend::kStaged);
}

TEST(GpuBackendSelection, UsesNcclAcrossHostsOnlyIfRequested) {
  ExpectStaged(Select({CapsOf(0), CapsOf(1)}, {1, 1}), "");
  const auto selection = Select({CapsOf(0, "nccl"), CapsOf(1, "nccl")}, {1, 1});
  ASSERT_TRUE(selection);
  EXPECT_EQ(selection->backend, GpuBackend::kNccl);
}

TEST(GpuBackendSelection, FailsIfARankHasNoGpu) {
  std::vector<GpuCapabilities> all_caps = {CapsOf(0), CapsOf(1), CapsOf(2)};
  all_caps[1].error = "there is no driver; install one";
  ExpectFailure(
      Select(all_caps), StatusCode::kResource,
      "rank 1 cannot use GPU tensors: there is no driver; install one. Until that is fixed, "
      "move the tensors to the CPU on all ranks");
  all_caps[2].error = "another";
  ExpectFailure(
      Select(all_caps), StatusCode::kResource,
      "rank 1 cannot use GPU tensors (nor can rank 2): there is no driver; install one. Until "
      "that is fixed, move the tensors to the CPU on all ranks");
}

TEST(GpuBackendSelection, FailsIfRequestedNcclIsUnusable) {
  ExpectFailure(
      Select({CapsOf(0, "nccl"), CapsOf(0, "nccl")}), StatusCode::kResource,
      "HORA_GPU_BACKEND=nccl is set, but NCCL cannot be used: " + SharedGpuText("ranks 0-1") +
          ". Set HORA_GPU_BACKEND=auto to stage through host memory instead");
}

TEST(GpuBackendSelection, FailsIfRanksRequestDifferentBackends) {
  ExpectFailure(Select({CapsOf(0, "nccl"), CapsOf(1), CapsOf(2)}), StatusCode::kMismatch,
                "HORA_GPU_BACKEND differs between ranks: nccl on rank 0, auto on ranks 1-2; set "
                "the same value on all ranks");
}

TEST(GpuBackendSelection, MessagesUseGlobalRanks) {
  ExpectStaged(Select({CapsOf(0), CapsOf(0)}, {}, RankMap({3, 7})), SharedGpuText("ranks 3, 7"));
}

TEST(GpuCapabilities, RoundTripsThroughText) {
  GpuCapabilities caps = CapsOf(3, "nccl", 0);
  caps.error = "one\ntwo";
  const std::string text = caps.ToText();
  EXPECT_LE(text.size(), GpuCapabilities::kBytes);
  const GpuCapabilities read = GpuCapabilities::FromText(text).value();
  EXPECT_EQ(read.requested, "nccl");
  EXPECT_EQ(read.gpu, "GPU-3");
  EXPECT_EQ(read.nccl_version, 0);
  EXPECT_EQ(read.nccl_error, "libnccl.so.2 is not installed");
  EXPECT_EQ(read.error, "one two");
}

TEST(GpuCapabilities, TruncatesLongFields) {
  const std::string large(5000, 'x');
  const GpuCapabilities caps{
      .requested = large, .gpu = large, .nccl_version = 1, .nccl_error = large, .error = large};
  const std::string text = caps.ToText();
  EXPECT_LE(text.size(), GpuCapabilities::kBytes);
  const GpuCapabilities read = GpuCapabilities::FromText(text).value();
  EXPECT_TRUE(read.error.ends_with("…"));
  EXPECT_EQ(read.nccl_version, 1);
}

TEST(GpuCapabilities, RejectsMalformedText) {
  const std::string good = CapsOf(0).ToText();
  EXPECT_FALSE(GpuCapabilities::FromText(""));
  EXPECT_FALSE(GpuCapabilities::FromText(good.substr(0, good.size() - 1)));
  EXPECT_FALSE(GpuCapabilities::FromText(good + "x"));
  EXPECT_FALSE(GpuCapabilities::FromText("auto\nGPU-0\n2.28\n\n\n0\n"));
  EXPECT_FALSE(GpuCapabilities::FromText("auto\nGPU-0\n\n\n\n0\n"));
}

}  // namespace
}  // namespace hora
