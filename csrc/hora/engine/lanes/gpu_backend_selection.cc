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

// Chosen so that the fields and their newlines fit into GpuCapabilities::kBytes.
constexpr std::size_t kMaxErrorBytes = 380;
constexpr std::size_t kMaxReasonBytes = 250;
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

// Returns the first assessment that keeps NCCL, or else that of the first rank.
NetworkAssessment CombineAssessments(std::span<const GpuCapabilities> all_caps,
                                     const RankMap& global_ranks) {
  const auto first = std::ranges::find_if(
      all_caps, [](const GpuCapabilities& caps) { return !caps.network.favors_staging; });
  if (first == all_caps.end()) return all_caps.front().network;
  const int rank = global_ranks.Of(static_cast<int>(first - all_caps.begin()));
  return {.nccl_uses_tcp = std::ranges::all_of(
              all_caps, [](const GpuCapabilities& caps) { return caps.network.nccl_uses_tcp; }),
          .reason = fmt::format("on rank {}, {}", rank, first->network.reason)};
}

}  // namespace

std::string GpuCapabilities::ToText() const {
  return fmt::format(
      "{}\n{}\n{}\n{}\n{}\n{:d}\n{:d}\n{:d}\n{:d}\n{}\n", ToLine(requested, kMaxNameFieldBytes),
      ToLine(gpu, kMaxNameFieldBytes), nccl_version, ToLine(nccl_error, kMaxErrorBytes),
      ToLine(error, kMaxErrorBytes), registers_buffers, requires_tls, network.favors_staging,
      network.nccl_uses_tcp, ToLine(network.reason, kMaxReasonBytes));
}

Result<GpuCapabilities> GpuCapabilities::FromText(std::string_view text) {
  std::array<std::string_view, 10> fields;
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
                         .registers_buffers = fields[5] == "1",
                         .requires_tls = fields[6] == "1",
                         .network = {.favors_staging = fields[7] == "1",
                                     .nccl_uses_tcp = fields[8] == "1",
                                     .reason = std::string(fields[9])}};
}

std::string GpuBackendSelection::Describe(std::string_view nccl) const {
  std::string text(backend == GpuBackend::kStaged ? "staging through host memory" : nccl);
  if (backend == GpuBackend::kHierarchical) text += " within hosts and host memory between hosts";
  return reason.empty() ? text : text + ": " + reason;
}

Result<GpuBackendSelection> SelectGpuBackend(std::span<const GpuCapabilities> all_caps,
                                             const RankMap& global_ranks, const HostLayout& layout,
                                             bool flat) {
  if (Status status = CheckGpus(all_caps, global_ranks); !status.ok())
    return Fail(std::move(status));
  const auto requests = GroupRanksBy(
      all_caps, [](const auto& caps) { return caps.requested.empty() ? "unset" : caps.requested; });
  if (requests.size() != 1) {
    return Fail(Error(StatusCode::kMismatch,
                      "HORA_GPU_BACKEND differs between ranks: {}; set the same value on all ranks",
                      GroupsText(requests, global_ranks)));
  }
  const std::string& requested = all_caps.front().requested;
  std::string reason =
      requested.empty() ? "" : fmt::format("HORA_GPU_BACKEND={} is set", requested);
  if (requested == "staged") return GpuBackendSelection{GpuBackend::kStaged, reason};
  const bool requires_tls = std::ranges::any_of(all_caps, &GpuCapabilities::requires_tls);
  if (requested == "nccl" && requires_tls && layout.hosts() > 1) {
    return Fail(
        Error(StatusCode::kResource,
              "HORA_GPU_BACKEND=nccl (--gpu-backend) and HORA_DATA_PLANE=tls (--data-plane) "
              "are set, but NCCL cannot encrypt GPU tensors between hosts. Unset one of them"));
  }
  if (const std::string obstacle = WhyNcclIsUnusable(all_caps, global_ranks); !obstacle.empty()) {
    if (requested != "nccl") return GpuBackendSelection{GpuBackend::kStaged, obstacle, true};
    return Fail(Error(StatusCode::kResource,
                      "HORA_GPU_BACKEND=nccl is set, but NCCL cannot be used: {}. Set "
                      "HORA_GPU_BACKEND=auto to stage through host memory instead",
                      obstacle));
  }
  if (layout.hosts() == 1) return GpuBackendSelection{GpuBackend::kNccl};
  if (requires_tls) {
    reason = "HORA_DATA_PLANE=tls is set";
  } else if (requested.empty()) {
    const NetworkAssessment network = CombineAssessments(all_caps, global_ranks);
    reason = network.reason;
    if (!network.favors_staging) {
      return GpuBackendSelection{
          .backend = GpuBackend::kNccl, .reason = reason, .nccl_uses_tcp = network.nccl_uses_tcp};
    }
  } else if (requested != "auto") {
    return GpuBackendSelection{GpuBackend::kNccl, reason};
  }
  const bool is_hierarchical = layout.size() > layout.hosts() && !flat;
  return GpuBackendSelection{is_hierarchical ? GpuBackend::kHierarchical : GpuBackend::kStaged,
                             reason};
}

void LogNcclBetweenHosts(int global_rank, NcclTraffic traffic) {
  static std::array<std::atomic<bool>, 2> has_logged{};
  if (global_rank != 0 || has_logged[traffic.is_partial ? 1 : 0].exchange(true)) return;
  const char* const tensors =
      traffic.is_partial
          ? "all_reduce and broadcast use hora's transport, but the GPU tensors of a "
            "process group's other calls, such as all_gather, reduce_scatter and send,"
          : "GPU tensors";
  const char* const speed =
      traffic.staging_may_be_faster
          ? ". That can also be faster than NCCL's TCP transport; `hora test --gpu` times both"
          : "";
  Log(LogLevel::kWarning, global_rank,
      fmt::format("{} are sent between hosts by NCCL, so this traffic is not encrypted or "
                  "authenticated. To encrypt it, pass --data-plane tls to horarun or set "
                  "HORA_DATA_PLANE=tls{}",
                  tensors, speed));
}

}  // namespace hora
