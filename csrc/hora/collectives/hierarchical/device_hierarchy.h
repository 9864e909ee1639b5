// Multi-host collectives of GPU tensors: GPU links within a host, another backend between hosts.
#pragma once

#include <memory>
#include <string_view>

#include "hora/collectives/collective_backend.h"
#include "hora/collectives/hierarchical/hierarchical_backend.h"
#include "hora/tensor/host_layout.h"

namespace hora {

// Runs allreduce, allgather and broadcast like HierarchicalBackend, in the same columns. Each
// byte crosses between hosts once, and a column stages only its own part. Exact reductions, absent
// ranks, reducescatter, alltoall and Adasum use `whole`. All ranks make the same choice.
//
// Owns `inside` and `across`, and borrows `whole`. Threading, blocking and failure behavior are
// those of these backends.
class DeviceHierarchy final : public CollectiveBackend {
 public:
  // All three backends take device memory. `inside` (NCCL) spans this host by local rank and only
  // enqueues work on call.stream. `across` has one backend for each column of the rank.
  // `whole` spans all ranks.
  DeviceHierarchy(HostLayout layout, int rank, std::unique_ptr<CollectiveBackend> inside,
                  HierarchicalBackend::Backends across, CollectiveBackend& whole);

  std::string_view name() const override { return "hierarchical-device"; }
  bool Supports(const OpParams& params) const override { return whole_.Supports(params); }
  void Retune(const Tuning& tuning) override { hierarchical_.Retune(tuning); }
  Status Execute(CollectiveCall& call) override;

 private:
  bool RunsHierarchically(const CollectiveCall& call) const;

  const bool is_multi_host_;
  CollectiveBackend& inside_;  // owned by hierarchical_
  HierarchicalBackend hierarchical_;
  CollectiveBackend& whole_;
};

}  // namespace hora
