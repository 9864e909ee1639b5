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
  EXPECT_EQ(selection->is_fallback ? selection->reason : "", fallback_reason);
}

void ExpectFailure(const Result<GpuBackendSelection>& selection, StatusCode code,
                   const std::string& text) {
  ASSERT_FALSE(selection);
  EXPECT_EQ(selection.error().code(), code);
  EXPECT_EQ(selection.error().message(), text);
}

TEST(GpuBackendSelection, SelectsNcclIfEveryRankHasItsOwnGpu) {
  for (const char* requested : {"", "auto", "nccl"}) {
    for (const int ranks : {1, 4}) {
      std::vector<GpuCapabilities> all_caps;
      for (int rank = 0; rank < ranks; ++rank) all_caps.push_back(CapsOf(rank, requested));
      const auto selection = Select(all_caps);
      ASSERT_TRUE(selection);
      EXPECT_EQ(selection->backend, GpuBackend::kNccl);
      EXPECT_FALSE(selection->is_fallback);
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

// Returns three ranks that request no backend, on a network that favors staging.
std::vector<GpuCapabilities> RanksOnEthernet() {
  std::vector<GpuCapabilities> all_caps = {CapsOf(0, ""), CapsOf(1, ""), CapsOf(2, "")};
  for (GpuCapabilities& caps : all_caps) caps.network = {true, true, "Ethernet"};
  return all_caps;
}

TEST(GpuBackendSelection, StagesOnlyBetweenHostsIfTheNetworkFavorsThatOnAllRanks) {
  const auto describe = [](std::vector<int> hosts) {
    return Select(RanksOnEthernet(), std::move(hosts)).value().Describe("NCCL");
  };
  EXPECT_EQ(describe({3}), "NCCL");
  EXPECT_EQ(describe({2, 1}), "NCCL within hosts and host memory between hosts: Ethernet");
  EXPECT_EQ(describe({1, 1, 1}), "staging through host memory: Ethernet");
}

TEST(GpuBackendSelection, KeepsNcclIfTheNetworkOfOneRankFavorsThat) {
  std::vector<GpuCapabilities> all_caps = RanksOnEthernet();
  all_caps[1].network = {false, true, "few cores"};
  const GpuBackendSelection on_tcp = Select(all_caps, {2, 1}, RankMap({3, 5, 7})).value();
  EXPECT_EQ(on_tcp.Describe("NCCL"), "NCCL: on rank 5, few cores");
  EXPECT_TRUE(on_tcp.nccl_uses_tcp);
  all_caps[2].network = {false, false, "RDMA"};
  EXPECT_FALSE(Select(all_caps, {2, 1}).value().nccl_uses_tcp);
}

TEST(GpuBackendSelection, RequestOverridesTheNetwork) {
  std::vector<GpuCapabilities> all_caps = RanksOnEthernet();
  for (GpuCapabilities& caps : all_caps) caps.requested = "prefer-nccl";
  EXPECT_EQ(Select(all_caps, {2, 1}).value().Describe("NCCL"),
            "NCCL: HORA_GPU_BACKEND=prefer-nccl is set");
  all_caps[0].requested = "";
  EXPECT_TRUE(Select(all_caps).error().message().find("unset on rank 0") != std::string::npos);
}

TEST(GpuBackendSelection, NeverUsesNcclBetweenHostsIfARankRequiresTls) {
  for (const std::string requested : {"", "auto", "prefer-nccl", "nccl"}) {
    std::vector<GpuCapabilities> all_caps = {CapsOf(0, requested), CapsOf(1, requested)};
    all_caps[1].requires_tls = true;
    EXPECT_EQ(Select(all_caps).value().backend, GpuBackend::kNccl);
    const auto selection = Select(all_caps, {1, 1});
    if (requested == "nccl") {
      EXPECT_TRUE(selection.error().message().ends_with("Unset one of them"));
    } else {
      EXPECT_EQ(selection.value().Describe("NCCL"),
                "staging through host memory: HORA_DATA_PLANE=tls is set");
    }
  }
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
  caps.requires_tls = true;
  caps.network = {false, true, "few cores"};
  const std::string text = caps.ToText();
  EXPECT_LE(text.size(), GpuCapabilities::kBytes);
  const GpuCapabilities read = GpuCapabilities::FromText(text).value();
  EXPECT_EQ(read.requested, "nccl");
  EXPECT_EQ(read.gpu, "GPU-3");
  EXPECT_EQ(read.nccl_version, 0);
  EXPECT_EQ(read.nccl_error, "libnccl.so.2 is not installed");
  EXPECT_EQ(read.error, "one two");
  EXPECT_TRUE(read.requires_tls && !read.network.favors_staging && read.network.nccl_uses_tcp);
  EXPECT_EQ(read.network.reason, "few cores");
}

TEST(GpuCapabilities, TruncatesLongFields) {
  const std::string large(5000, 'x');
  const GpuCapabilities caps{.requested = large,
                             .gpu = large,
                             .nccl_version = 1,
                             .nccl_error = large,
                             .error = large,
                             .network = {.reason = large}};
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
  EXPECT_FALSE(GpuCapabilities::FromText("auto\nGPU-0\n2.28\n\n\n0\n0\n0\n0\n\n"));
  EXPECT_FALSE(GpuCapabilities::FromText("auto\nGPU-0\n\n\n\n0\n0\n0\n0\n\n"));
}

}  // namespace
}  // namespace hora
