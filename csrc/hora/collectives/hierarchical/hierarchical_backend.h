// Multi-host collectives, composed of an intra-host backend and an inter-host backend.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "hora/collectives/collective_backend.h"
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
// Floating-point results are sums of per-host sums, each rounded to the dtype. An exact reduction
// instead exchanges the operands and reduces them in rank order. It is used with absent ranks, for
// averaged or scaled integers, for 8-bit floats, and for 16-bit float products and scaled min/max.
//
// If both backends accept device memory, so do allgather, broadcast and inexact allreduce. The
// other operations access the bytes on the CPU.
//
// Owns both backends and inherits their threading, blocking and failure behavior. After a failure,
// every later call returns the same status.
class HierarchicalBackend final : public CollectiveBackend {
 public:
  // Bytes that one column has in flight.
  static constexpr std::uint64_t kColumnChunkBytes = 4u << 20;
  // A call uses all columns if each gets at least this many bytes.
  static constexpr std::uint64_t kMinColumnBytes = 64u << 10;

  using Backends = std::vector<std::unique_ptr<CollectiveBackend>>;

  // `inside` spans this host by local rank and must be able to reduce its own slice in place (as
  // ShmBackend does). `across` has one backend for each of ColumnsOfRank, or none on a single
  // host. These backends must be able to run at the same time.
  HierarchicalBackend(HostLayout layout, int rank, std::unique_ptr<CollectiveBackend> inside,
                      Backends across, std::uint64_t column_chunk_bytes = kColumnChunkBytes);

  std::string_view name() const override { return "hierarchical"; }
  bool Supports(const OpParams& params) const override;
  void Retune(const Tuning& tuning) override;
  Status Execute(CollectiveCall& call) override;

 private:
  Status Run(CollectiveCall& call);
  Status Allreduce(CollectiveCall& call);
  template <class RangesOf>
  Status AllreduceStep(CollectiveCall& call, int columns, const RangesOf& ranges_of);
  Status SmallAllreduce(CollectiveCall& call);
  Status ExactAllreduce(CollectiveCall& call);
  Status ExactReducescatter(CollectiveCall& call);
  Status Allgather(CollectiveCall& call);
  Status Broadcast(CollectiveCall& call);
  Status Reducescatter(CollectiveCall& call);
  Status Alltoall(CollectiveCall& call);
  Status AlltoallInside(CollectiveCall& call);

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
  const std::uint64_t column_chunk_bytes_;
  std::unique_ptr<CollectiveBackend> inside_;
  Backends across_;
  std::uint64_t small_bytes_ = 0;
  std::vector<std::byte> scratch_;   // for one chunk; reused across calls
  std::vector<std::byte> operands_;  // for exact reductions; reused across calls
  Status failure_;
};

}  // namespace hora
