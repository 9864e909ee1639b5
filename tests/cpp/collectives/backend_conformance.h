// Conformance checks for all collective backends. Each operation is compared with a whole-tensor
// reference, for every dtype and at sizes around the backend's chunk boundaries.
#pragma once

#include <cstddef>
#include <functional>
#include <numeric>
#include <vector>

#include "collectives/operands.h"
#include "hora/collectives/collective_backend.h"

namespace hora {

// The ranks of one group, some or all of which run in this process. Checks may run consecutively on
// one group, which also verifies that the backends stay in sync.
class BackendGroup {
 public:
  using Body = std::function<Status(int rank, CollectiveBackend& backend)>;

  virtual ~BackendGroup() = default;
  virtual int size() const = 0;
  virtual CollectiveBackend& backend(int rank) = 0;
  virtual std::vector<int> ranks() const {  // the ranks in this process
    std::vector<int> all(static_cast<std::size_t>(size()));
    std::iota(all.begin(), all.end(), 0);
    return all;
  }

  // Runs `body` on one thread per local rank and returns the statuses in the order of ranks().
  std::vector<Status> Run(const Body& body);
  void RunOk(const Body& body);
  void Retune(const Tuning& tuning);  // on every rank of this process
};

struct Conformance {
  // Whether results must be bitwise equal to a reduction in rank order. If false, floating-point
  // sums and products may differ from it by rounding, but must still be equal across ranks.
  bool in_rank_order = true;
  // If false, reductions that the backend does not support are skipped.
  bool every_reduction = true;
  // Sizes in bytes at which the backend splits a message or switches algorithms.
  std::vector<std::size_t> edges = {4096};
};

// Each runs on all ranks of the group and reports failures with EXPECT.
void ExpectAllreduces(BackendGroup& group, const Conformance& conformance);  // sizes and layouts
void ExpectEveryReduction(BackendGroup& group,
                          const Conformance& conformance);  // types, ops, scales
void ExpectAbsentRanks(BackendGroup& group, const Conformance& conformance);
void ExpectReducescatters(BackendGroup& group, const Conformance& conformance);
void ExpectAllgathers(BackendGroup& group, const Conformance& conformance);
void ExpectBroadcasts(BackendGroup& group, const Conformance& conformance);
void ExpectAlltoalls(BackendGroup& group, const Conformance& conformance);
void ExpectAdasum(BackendGroup& group, const Conformance& conformance);
// Runs a random sequence of all operations, chosen by a seed that the ranks share.
void ExpectMixedOps(BackendGroup& group, const Conformance& conformance, int operations);

// All of the above.
void ExpectConformance(BackendGroup& group, const Conformance& conformance);

}  // namespace hora
