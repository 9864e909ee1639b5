// Multi-host collectives, composed of an intra-host backend and an inter-host backend.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "hora/collectives/collective_backend.h"
#include "hora/collectives/tensor_sections.h"
#include "hora/tensor/host_layout.h"

namespace hora {

// columns.h defines the columns. A rank without a column takes part only in the intra-host stages.
// A rank with several columns runs each further one on a temporary thread, which also uses the idle
// cores of its host. Small uncompressed calls need no thread: they use one column per rank of the
// smallest host.
//
// A large allreduce is a local reducescatter, an allreduce within each column and a local
// allgather, so each of the H hosts sends 2(H−1)/H of the bytes. A small allreduce is reduced
// locally, exchanged by column 0 and broadcast locally. The other operations also have three stages
// and send no byte between two hosts twice. Large messages are chunked to bound scratch memory.
// A compressed allreduce of any size runs like a large one, but splits each tensor among the
// columns separately (see tensor_sections.h).
//
// Floating-point results are sums of per-host sums, each rounded to the dtype. A backend over all
// ranks runs the calls that the columns cannot: alltoall, Adasum, exact reductions (see
// NeedsExactReduction), and the reducescatter of GPU tensors. All ranks make the same choice.
//
// Owns the backends and inherits their threading, blocking and failure behavior. After a failure,
// every later call returns the same status.
class HierarchicalBackend final : public CollectiveBackend {
 public:
  // A call uses all columns if each gets at least this many bytes.
  static constexpr std::uint64_t kMinColumnBytes = 64u << 10;

  using Backends = std::vector<std::unique_ptr<CollectiveBackend>>;

  // The calls that use the columns.
  enum class Scope : std::uint8_t {
    kAllCalls,
    kCompressedCalls,  // `whole` follows the hosts itself, but has no separate stage for a codec
  };

  // `inside` spans this host by local rank and must be able to reduce its own slice in place (as
  // ShmBackend and NcclBackend do). `across` has one backend for each of ColumnsOfRank. These
  // backends must be able to run at the same time. `whole` spans all ranks. Either all backends
  // take device memory, or none does.
  HierarchicalBackend(HostLayout layout, int rank, std::unique_ptr<CollectiveBackend> inside,
                      Backends across, std::shared_ptr<CollectiveBackend> whole,
                      Scope scope = Scope::kAllCalls);

  std::string_view name() const override { return "hierarchical"; }
  bool Supports(const OpParams& params) const override { return whole_->Supports(params); }
  bool NeedsAlltoallTable() const override { return whole_->NeedsAlltoallTable(); }
  void Retune(const Tuning& tuning) override;
  Status Execute(CollectiveCall& call) override;
  bool TryStart(const CollectiveCall& call) override;
  CallPipeline* pipeline() override { return whole_->pipeline(); }

  // The calls of one step of a large allreduce, in their order.
  struct AllreduceStages {
    CollectiveCall scatter;              // for `inside`
    std::vector<CollectiveCall> across;  // by index of `across`; those without bytes are skipped
    CollectiveCall gather;               // for `inside`
  };
  // Returns whether Execute runs the call as one such step. Ignores the call's streams.
  bool IsOneStepAllreduce(const CollectiveCall& call) const;
  AllreduceStages StagesOfOneStep(CollectiveCall& call) const;

 private:
  bool UsesColumns(const CollectiveCall& call) const;
  Status RunInColumns(CollectiveCall& call);
  Status Allreduce(CollectiveCall& call);
  bool IsSmallAllreduce(const CollectiveCall& call) const;
  int AllreduceColumns(const CollectiveCall& call) const;
  std::uint64_t AllreduceStepBytes(const CollectiveCall& call) const;
  AllreduceStages StagesOf(CollectiveCall& call, const SectionGroup& step) const;
  Status SmallAllreduce(CollectiveCall& call);
  Status Allgather(CollectiveCall& call);
  Status Broadcast(CollectiveCall& call);
  Status Reducescatter(CollectiveCall& call);

  int local_size() const { return layout_.size_of(host_); }
  int ColumnsFor(std::uint64_t bytes) const;  // the number of columns that a call uses
  std::vector<int> ColumnsOf(int local, int columns) const;
  // Runs calls[i] in this rank's i-th column. Runs all calls at once, and skips the empty ones.
  Status RunAcross(std::span<CollectiveCall> calls);

  const HostLayout layout_;
  const int rank_;
  const int host_;
  const int local_;
  const int columns_;
  const Scope scope_;
  std::unique_ptr<CollectiveBackend> inside_;
  Backends across_;
  std::shared_ptr<CollectiveBackend> whole_;
  std::uint64_t small_bytes_ = kDefaultSmallBytes;
  std::vector<std::byte> scratch_;  // for one chunk; reused across calls
  Status failure_;
};

}  // namespace hora
