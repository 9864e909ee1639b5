// Compressed allreduce on top of any collective backend.
#pragma once

#include <cstddef>
#include <map>
#include <memory>
#include <vector>

#include "hora/collectives/collective_backend.h"

namespace hora {

// Runs a compressed allreduce in two stages. Each rank encodes slice r of its operand and sends it
// to rank r. Rank r sums the decoded slices and its own unencoded slice in float, encodes the sum
// once and allgathers it. The error therefore does not grow with the number of ranks, and all ranks
// decode the same bits, including the owner of the slice.
//
// If the ranks are in several racks, one rank of each other rack, the *collector*, first sums the
// rack's operands for a slice, and encodes that sum. Each slice thus leaves a rack once.
//
// With error feedback, the encoding error is stored in call.residuals, in units of the result, and
// added to the next call. The residuals of all ranks sum to the total error, regardless of which
// rank owns a slice. An Inf or NaN result leaves the residuals of its section unchanged, as
// optimizers skip that step.
//
// The result and the residuals of a tensor do not depend on the other tensors of the batch (see
// tensor_sections.h). Each tensor must be contiguous.
//
// Owns the wrapped backend and forwards all other calls to it, including allreduces with absent
// ranks. Threading, blocking and failure behavior are those of the wrapped backend.
class CompressedBackend final : public CollectiveBackend {
 public:
  // `inside_host` means that the ranks share memory; calls are then compressed only if they set
  // Compression::inside_hosts. `racks` has the number of each rank's rack, or is empty.
  CompressedBackend(std::shared_ptr<CollectiveBackend> backend, int rank, bool inside_host,
                    const std::vector<int>& racks = {});

  std::string_view name() const override { return backend_->name(); }
  bool Supports(const OpParams& params) const override { return backend_->Supports(params); }
  bool NeedsAlltoallTable() const override { return backend_->NeedsAlltoallTable(); }
  void Retune(const Tuning& tuning) override { backend_->Retune(tuning); }
  Status Execute(CollectiveCall& call) override;
  bool TryStart(const CollectiveCall& call) override;
  CallPipeline* pipeline() override { return backend_->pipeline(); }

 private:
  // The scratch buffers of one call.
  struct Memory {
    std::vector<std::byte> sent, forwarded, received, results;
    std::vector<float> sum;
  };
  class Exchange;

  // Returns the rank that sums the operand of `rank` for the slice of `owner`.
  int CollectorOf(int rank, int owner) const;
  bool Compresses(const CollectiveCall& call) const;

  const std::shared_ptr<CollectiveBackend> backend_;
  const int rank_;
  const bool inside_host_;
  // Both are empty unless there are several racks, and one has several ranks.
  std::vector<int> racks_;                      // by rank
  std::map<int, std::vector<int>> collectors_;  // by rack and owner
  Memory spare_memory_;                         // of a finished call, for the next one
};

}  // namespace hora
