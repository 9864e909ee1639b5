#include "hora/engine/lanes/gpu_backend_selection.h"

#include <gtest/gtest.h>

#include <string>
#include <vector>

namespace hora {
namespace {

GpuCapabilities CardOf(int gpu, const std::string& requested = "auto", int version = 22809) {
  return {.requested = requested,
          .uuid = "GPU-" + std::to_string(gpu),
          .nccl_version = version,
          .nccl_error = version == 0 ? "libnccl.so.2 is not installed" : "",
          .error = {}};
}

Result<GpuBackendSelection> Select(const std::vector<GpuCapabilities>& cards, std::vector<int> hosts = {},
                            const RankMap& names = {}, bool flat = false) {
  if (hosts.empty()) hosts = {static_cast<int>(cards.size())};
  return SelectGpuBackend(cards, names, HostLayout(std::move(hosts)), flat);
}

void ExpectStaged(const Result<GpuBackendSelection>& choice, const std::string& fallback_reason) {
  ASSERT_TRUE(choice) << choice.error().ToString();
  EXPECT_EQ(choice->backend, GpuBackend::kStaged);
  EXPECT_EQ(choice->fallback_reason, fallback_reason);
}

void ExpectRefused(const Result<GpuBackendSelection>& choice, StatusCode code, const std::string& text) {
  ASSERT_FALSE(choice);
  EXPECT_EQ(choice.error().code(), code);
  EXPECT_EQ(choice.error().message(), text);
}

TEST(GpuBackendSelection, TakesNcclWhereEveryRankHasAGpuOfItsOwn) {
  for (const char* requested : {"auto", "nccl"}) {
    for (const int ranks : {1, 4}) {
      std::vector<GpuCapabilities> cards;
      for (int rank = 0; rank < ranks; ++rank) cards.push_back(CardOf(rank, requested));
      const auto choice = Select(cards);
      ASSERT_TRUE(choice);
      EXPECT_EQ(choice->backend, GpuBackend::kNccl);
      EXPECT_EQ(choice->fallback_reason, "");
    }
  }
}

TEST(GpuBackendSelection, StagesWhereItIsAskedTo) {
  ExpectStaged(Select({CardOf(0, "staged"), CardOf(1, "staged", 0)}), "");
}

TEST(GpuBackendSelection, StagesWhereRanksShareAGpu) {
  ExpectStaged(Select({CardOf(0), CardOf(1), CardOf(0)}), "ranks 0, 2 share a GPU");
}

TEST(GpuBackendSelection, StagesWhereNcclIsMissing) {
  ExpectStaged(Select({CardOf(0), CardOf(1, "auto", 0)}),
               "rank 1 has no NCCL: libnccl.so.2 is not installed");
  ExpectStaged(Select({CardOf(0, "auto", 0)}), "rank 0 has no NCCL: libnccl.so.2 is not installed");
}

TEST(GpuBackendSelection, StagesWhereVersionsDiffer) {
  ExpectStaged(Select({CardOf(0), CardOf(1, "auto", 22703), CardOf(2)}),
               "the ranks have different versions: NCCL 2.28.9 on ranks 0, 2, NCCL 2.27.3 on "
               "rank 1");
}

TEST(GpuBackendSelection, GoesInLayersOverHosts) {
  const std::vector<GpuCapabilities> cards = {CardOf(0), CardOf(1), CardOf(2)};
  const auto choice = Select(cards, {2, 1});
  ASSERT_TRUE(choice);
  EXPECT_EQ(choice->backend, GpuBackend::kHierarchical);
  const auto flat = Select(cards, {2, 1}, {}, /*flat=*/true);
  ASSERT_TRUE(flat);
  EXPECT_EQ(flat->backend, GpuBackend::kStaged);
}

TEST(GpuBackendSelection, AsksForNcclAcrossHosts) {
  ExpectStaged(Select({CardOf(0), CardOf(1)}, {1, 1}),
               "the ranks are on 2 hosts, between which NCCL neither authenticates nor encrypts; "
               "on a network of your own, HORA_GPU_BACKEND=nccl lets it");
  const auto choice = Select({CardOf(0, "nccl"), CardOf(1, "nccl")}, {1, 1});
  ASSERT_TRUE(choice);
  EXPECT_EQ(choice->backend, GpuBackend::kNccl);
}

TEST(GpuBackendSelection, RefusesWhereARankHasNoGpu) {
  std::vector<GpuCapabilities> cards = {CardOf(0), CardOf(1), CardOf(2)};
  cards[1].error = "there is no driver; install one";
  ExpectRefused(Select(cards), StatusCode::kResource,
                "rank 1 cannot work on GPU tensors: there is no driver; install one. Until that is "
                "mended, move the tensors to the CPU first, on all ranks");
  cards[2].error = "another";
  ExpectRefused(Select(cards), StatusCode::kResource,
                "rank 1 cannot work on GPU tensors (nor can rank 2): there is no driver; "
                "install one. Until that is mended, move the tensors to the CPU first, on all "
                "ranks");
}

TEST(GpuBackendSelection, RefusesWhatNcclCannotDoWhereItIsAskedFor) {
  ExpectRefused(Select({CardOf(0, "nccl"), CardOf(0, "nccl")}), StatusCode::kResource,
                "HORA_GPU_BACKEND=nccl asks for NCCL, which cannot go: ranks 0-1 share a GPU. "
                "HORA_GPU_BACKEND=auto goes through the host's memory instead");
}

TEST(GpuBackendSelection, RefusesWhereRanksAskForDifferentBackends) {
  ExpectRefused(Select({CardOf(0, "nccl"), CardOf(1), CardOf(2)}), StatusCode::kMismatch,
                "HORA_GPU_BACKEND differs between ranks: nccl on rank 0, auto on ranks 1-2; set "
                "it alike on all of them");
}

TEST(GpuBackendSelection, CallsRanksAsTheJobDoes) {
  ExpectStaged(Select({CardOf(0), CardOf(0)}, {}, RankMap({3, 7})), "ranks 3, 7 share a GPU");
}

TEST(GpuCapabilities, TravelsAsText) {
  GpuCapabilities card = CardOf(3, "nccl", 0);
  card.error = "one\ntwo";
  const std::string text = card.ToText();
  EXPECT_LE(text.size(), GpuCapabilities::kBytes);
  const GpuCapabilities read = GpuCapabilities::FromText(text).value();
  EXPECT_EQ(read.requested, "nccl");
  EXPECT_EQ(read.uuid, "GPU-3");
  EXPECT_EQ(read.nccl_version, 0);
  EXPECT_EQ(read.nccl_error, "libnccl.so.2 is not installed");
  EXPECT_EQ(read.error, "one two");
}

TEST(GpuCapabilities, IsCutToItsPlace) {
  const std::string large(5000, 'x');
  const GpuCapabilities card{
      .requested = large, .uuid = large, .nccl_version = 1, .nccl_error = large, .error = large};
  const std::string text = card.ToText();
  EXPECT_LE(text.size(), GpuCapabilities::kBytes);
  const GpuCapabilities read = GpuCapabilities::FromText(text).value();
  EXPECT_TRUE(read.error.ends_with("…"));
  EXPECT_EQ(read.nccl_version, 1);
}

TEST(GpuCapabilities, IsNothingElse) {
  const std::string good = CardOf(0).ToText();
  EXPECT_FALSE(GpuCapabilities::FromText(""));
  EXPECT_FALSE(GpuCapabilities::FromText(good.substr(0, good.size() - 1)));
  EXPECT_FALSE(GpuCapabilities::FromText(good + "x"));
  EXPECT_FALSE(GpuCapabilities::FromText("auto\nGPU-0\n2.28\n\n\n"));
  EXPECT_FALSE(GpuCapabilities::FromText("auto\nGPU-0\n\n\n\n"));
}

}  // namespace
}  // namespace hora
