#include "hora/engine/lanes/in_place_planner.h"

#include <cstdint>

#include "hora/base/hash.h"

namespace hora {

InPlacePlan& InPlacePlanner::Plan(std::span<const MemberBuffers> members) {
  plan_.ranges.clear();
  plan_.digest = 0;
  plan_.bytes = 0;
  plan_.done = false;
  other_inputs_.clear();
  other_outputs_.clear();
  for (std::size_t i = 0; i < members.size(); ++i) {
    if (TryAdd(i, members[i]) || members[i].input.nbytes() == 0) continue;
    other_inputs_.push_back(members[i].input.bytes());
    other_outputs_.push_back(members[i].output.bytes());
  }
  if (plan_.ranges.empty()) return plan_;  // digest 0 means that nothing is reduced in place
  if (plan_.digest == 0) plan_.digest = 1;
  plan_.other_inputs = ByteStream(other_inputs_);
  plan_.other_outputs = ByteStream(other_outputs_);
  return plan_;
}

bool InPlacePlanner::TryAdd(std::size_t member, const MemberBuffers& buffers) {
  std::byte* const data = buffers.input.data;
  const std::size_t bytes = buffers.input.nbytes();
  if (bytes == 0 || buffers.output.data != data) return false;
  const std::shared_ptr<const SymmetricMemory> region = heap_->Find(data, bytes);
  if (region == nullptr) return false;
  const auto offset = static_cast<std::size_t>(data - region->slice().data());
  if (offset % SizeOf(buffers.input.dtype) != 0) return false;
  for (const std::uint64_t each :
       {std::uint64_t{member}, region->number(), std::uint64_t{offset}, std::uint64_t{bytes}}) {
    plan_.digest = HashCombine(plan_.digest, each);
  }
  plan_.bytes += bytes;
  std::byte* const first = region->first_slice() + offset;
  // Merge adjacent ranges.
  if (!plan_.ranges.empty()) {
    SymmetricRange& last = plan_.ranges.back();
    if (last.first + last.bytes == first && last.stride == region->stride()) {
      last.bytes += bytes;
      return true;
    }
  }
  plan_.ranges.push_back({first, region->stride(), bytes});
  return true;
}

}  // namespace hora
