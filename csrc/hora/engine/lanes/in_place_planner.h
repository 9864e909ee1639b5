// Finds the tensors of a batch that are in symmetric memory and can be reduced without a copy.
#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "hora/collectives/in_place_plan.h"
#include "hora/fusion/pack.h"
#include "hora/shm/symmetric_memory.h"

namespace hora {

// Shares ownership of the heap and reuses the plan's memory across calls. Not thread-safe.
class InPlacePlanner {
 public:
  explicit InPlacePlanner(std::shared_ptr<const SymmetricHeap> heap) : heap_(std::move(heap)) {}

  // Plans an allreduce. A member qualifies if it is in the heap, is aligned, and its output aliases
  // its input. The members' memory must be alive, and the plan is valid until the next call. The
  // plan's digest is a rank-independent hash of the qualifying members and their locations.
  InPlacePlan& Plan(std::span<const MemberBuffers> members);

 private:
  bool TryAdd(std::size_t member, const MemberBuffers& buffers);

  const std::shared_ptr<const SymmetricHeap> heap_;
  InPlacePlan plan_;
  std::vector<std::span<std::byte>> other_inputs_;
  std::vector<std::span<std::byte>> other_outputs_;
};

}  // namespace hora
