// Selects the backend for a process set's GPU tensors from the capabilities of all its ranks.
#pragma once

#include <span>
#include <string>
#include <string_view>

#include "hora/base/result.h"
#include "hora/engine/resources/network_assessment.h"
#include "hora/tensor/host_layout.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// One rank's GPU capabilities, which that rank sends to all other ranks.
struct GpuCapabilities {
  std::string requested;           // HORA_GPU_BACKEND; empty if it is unset
  std::string gpu;                 // see GpuIdentity
  int nccl_version = 0;            // 0 if NCCL is unavailable
  std::string nccl_error;          // why NCCL is unavailable
  std::string error;               // why this rank cannot use a GPU; empty if it can
  bool registers_buffers = false;  // HORA_NCCL_REGISTER_BUFFERS
  bool requires_tls = false;       // see DeviceConfig
  NetworkAssessment network{};     // only needed between hosts, if no backend is requested

  // The maximum size of ToText, which truncates long fields.
  static constexpr std::size_t kBytes = 1280;
  std::string ToText() const;
  static Result<GpuCapabilities> FromText(std::string_view text);
};

enum class GpuBackend {
  kNccl,
  kHierarchical,  // NCCL within each host, staged between hosts
  kStaged
};

struct GpuBackendSelection {
  GpuBackend backend = GpuBackend::kStaged;
  std::string reason{};        // "ranks 0-1 share a GPU"; empty for the default within a host
  bool is_fallback = false;    // NCCL cannot be used
  bool nccl_uses_tcp = false;  // the network has decided, and NCCL has only TCP on all hosts

  // Returns the backend and the reason, to follow "GPU tensors use". `nccl` names that library.
  std::string Describe(std::string_view nccl) const;
};

// A pure function of the capabilities, indexed by group rank, so all ranks select the same backend.
// "prefer-nccl" selects NCCL if every rank has its own GPU and the same NCCL version. "auto" does
// so only within hosts, because NCCL neither authenticates nor encrypts. Without a request, the
// result is that of "auto" if the network favors staging on all ranks, and otherwise that of
// "prefer-nccl". `flat` disables kHierarchical.
//
// Fails with kResource if a rank has no GPU or NCCL is requested but unusable or forbidden, and
// with kMismatch if the ranks request different backends.
Result<GpuBackendSelection> SelectGpuBackend(std::span<const GpuCapabilities> all_caps,
                                             const RankMap& global_ranks, const HostLayout& layout,
                                             bool flat);

struct NcclTraffic {
  bool staging_may_be_faster = false;  // NCCL uses TCP, and the user has not asked for it
  bool is_partial = false;             // a process group stages its allreduces and broadcasts
};

// Warns that NCCL runs between hosts without encryption. Only the first call on global rank 0 logs
// for each value of `is_partial`, so that a job with many groups prints few lines. Thread-safe.
void LogNcclBetweenHosts(int global_rank, NcclTraffic traffic);

}  // namespace hora
