#include "hora/engine/lanes/gpu_backend_selection.h"

#include <algorithm>
#include <array>
#include <atomic>
#include <optional>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/logging.h"
#include "hora/base/parse_number.h"
#include "hora/collectives/nccl/nccl_library.h"
#include "hora/negotiation/error_format.h"

namespace hora {
namespace {

// Chosen so that the six fields and their newlines fit into GpuCapabilities::kBytes.
constexpr std::size_t kMaxErrorBytes = 380;
constexpr std::size_t kMaxNameFieldBytes = 100;

// Returns `text` as one truncated line.
std::string ToLine(std::string text, std::size_t max_bytes) {
  std::ranges::replace(text, '\n', ' ');
  return Shortened(text, max_bytes);
}

// Groups the ranks by value, in order of first occurrence.
template <class ValueOf>
std::vector<std::pair<std::string, RankSet>> GroupRanksBy(std::span<const GpuCapabilities> all_caps,
                                                          ValueOf value_of) {
  std::vector<std::pair<std::string, RankSet>> groups;
  for (std::size_t rank = 0; rank < all_caps.size(); ++rank) {
    const std::string value = value_of(all_caps[rank]);
    auto found = std::ranges::find(groups, value, [](const auto& group) { return group.first; });
    if (found == groups.end()) found = groups.insert(found, {value, {}});
    found->second.Add(static_cast<int>(rank));
  }
  return groups;
}

// "nccl on rank 0, staged on ranks 1-2"
std::string GroupsText(const std::vector<std::pair<std::string, RankSet>>& groups,
                       const RankMap& global_ranks) {
  std::string text;
  for (const auto& [value, ranks] : groups) {
    text +=
        fmt::format("{}{} on {}", text.empty() ? "" : ", ", value, RanksText(ranks, global_ranks));
  }
  return text;
}

Status CheckGpus(std::span<const GpuCapabilities> all_caps, const RankMap& global_ranks) {
  RankSet without;
  for (std::size_t rank = 0; rank < all_caps.size(); ++rank) {
    if (!all_caps[rank].error.empty()) without.Add(static_cast<int>(rank));
  }
  if (without.empty()) return Status::Ok();
  const int first = without.ranks().front();
  without.Remove(first);
  const std::string others =
      without.empty() ? "" : fmt::format(" (nor can {})", RanksText(without, global_ranks));
  return Error(
      StatusCode::kResource,
      "rank {} cannot use GPU tensors{}: {}. Until that is fixed, move the tensors to the CPU "
      "on all ranks",
      global_ranks.Of(first), others, all_caps[static_cast<std::size_t>(first)].error);
}

// Returns the reason why NCCL cannot be used, or "" if it can.
std::string WhyNcclIsUnusable(std::span<const GpuCapabilities> all_caps,
                              const RankMap& global_ranks) {
  for (const auto& [gpu, ranks] :
       GroupRanksBy(all_caps, [](const auto& caps) { return caps.gpu; })) {
    if (ranks.count() == 1) continue;
    return fmt::format(
        "{} share a GPU. To give each rank its own GPU, call hvd.set_device() before the script "
        "uses CUDA, write \"cuda\" instead of \"cuda:0\", and start at most one rank per GPU",
        RanksText(ranks, global_ranks));
  }
  for (std::size_t rank = 0; rank < all_caps.size(); ++rank) {
    if (all_caps[rank].nccl_version != 0) continue;
    return fmt::format("rank {} has no NCCL: {}", global_ranks.Of(static_cast<int>(rank)),
                       all_caps[rank].nccl_error);
  }
  const auto versions = GroupRanksBy(
      all_caps, [](const auto& caps) { return "NCCL " + NcclVersionText(caps.nccl_version); });
  if (versions.size() == 1) return "";
  return fmt::format("the ranks have different versions: {}", GroupsText(versions, global_ranks));
}

}  // namespace

std::string GpuCapabilities::ToText() const {
  return fmt::format("{}\n{}\n{}\n{}\n{}\n{:d}\n", ToLine(requested, kMaxNameFieldBytes),
                     ToLine(gpu, kMaxNameFieldBytes), nccl_version,
                     ToLine(nccl_error, kMaxErrorBytes), ToLine(error, kMaxErrorBytes),
                     registers_buffers);
}

Result<GpuCapabilities> GpuCapabilities::FromText(std::string_view text) {
  std::array<std::string_view, 6> fields;
  for (std::string_view& field : fields) {
    const std::size_t end = text.find('\n');
    if (end == std::string_view::npos) {
      return Fail(
          Error(StatusCode::kInternal, "invalid GPU capabilities: the message is truncated"));
    }
    field = text.substr(0, end);
    text.remove_prefix(end + 1);
  }
  const std::optional<int> version = ParseNumber<int>(fields[2]);
  if (!version || !text.empty()) {
    return Fail(
        Error(StatusCode::kInternal, "invalid GPU capabilities: NCCL version '{}'", fields[2]));
  }
  return GpuCapabilities{.requested = std::string(fields[0]),
                         .gpu = std::string(fields[1]),
                         .nccl_version = *version,
                         .nccl_error = std::string(fields[3]),
                         .error = std::string(fields[4]),
                         .registers_buffers = fields[5] == "1"};
}

Result<GpuBackendSelection> SelectGpuBackend(std::span<const GpuCapabilities> all_caps,
                                             const RankMap& global_ranks, const HostLayout& layout,
                                             bool flat) {
  if (Status status = CheckGpus(all_caps, global_ranks); !status.ok())
    return Fail(std::move(status));
  const auto requests = GroupRanksBy(all_caps, [](const auto& caps) { return caps.requested; });
  if (requests.size() != 1) {
    return Fail(Error(StatusCode::kMismatch,
                      "HORA_GPU_BACKEND differs between ranks: {}; set the same value on all ranks",
                      GroupsText(requests, global_ranks)));
  }
  const std::string& requested = requests.front().first;
  if (requested == "staged") return GpuBackendSelection{};
  const std::string fallback_reason = WhyNcclIsUnusable(all_caps, global_ranks);
  if (!fallback_reason.empty()) {
    if (requested != "nccl") return GpuBackendSelection{GpuBackend::kStaged, fallback_reason};
    return Fail(Error(StatusCode::kResource,
                      "HORA_GPU_BACKEND=nccl is set, but NCCL cannot be used: {}. Set "
                      "HORA_GPU_BACKEND=auto to stage through host memory instead",
                      fallback_reason));
  }
  if (requested == "nccl" || requested == "prefer-nccl" || layout.hosts() == 1) {
    return GpuBackendSelection{GpuBackend::kNccl};
  }
  const bool is_hierarchical = layout.size() > layout.hosts() && !flat;
  return GpuBackendSelection{is_hierarchical ? GpuBackend::kHierarchical : GpuBackend::kStaged};
}

void LogNcclBetweenHosts(int global_rank) {
  static std::atomic<bool> has_logged{false};
  if (global_rank != 0 || has_logged.exchange(true)) return;
  Log(LogLevel::kWarning, global_rank,
      "GPU tensors are sent between hosts by NCCL, so this traffic is not encrypted or "
      "authenticated. To encrypt it, pass --data-plane tls to horarun or set HORA_DATA_PLANE=tls, "
      "and do not set HORA_GPU_BACKEND");
}

}  // namespace hora
