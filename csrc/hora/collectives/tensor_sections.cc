#include "hora/collectives/tensor_sections.h"

#include <algorithm>

#include "hora/base/check.h"
#include "hora/base/int_math.h"
#include "hora/collectives/chunks.h"

namespace hora {

std::vector<SectionGroup> GroupSections(CollectiveCall& call, std::uint64_t max_bytes) {
  const std::uint64_t max_section_bytes = kSectionElements * SizeOf(call.params.dtype);
  std::vector<SectionGroup> groups;
  std::uint64_t offset = 0;
  const auto add_tensor = [&](std::uint64_t remaining) {
    while (remaining > 0) {
      const std::uint64_t bytes = std::min(remaining, max_section_bytes);
      if (groups.empty() || groups.back().bytes + bytes > max_bytes) {
        groups.push_back({.offset = offset});
      }
      groups.back().section_bytes.push_back(bytes);
      groups.back().bytes += bytes;
      offset += bytes;
      remaining -= bytes;
    }
  };
  for (const std::uint64_t bytes : call.tensor_bytes) add_tensor(bytes);
  if (call.tensor_bytes.empty()) {
    call.outputs[0].ForEachSegment(0, call.outputs[0].size(),
                                   [&](std::span<std::byte> tensor) { add_tensor(tensor.size()); });
  }
  Check(offset == call.bytes_per_rank[0], "tensor sizes sum to the batch size");
  return groups;
}

std::vector<SectionGroup> SplitIntoSteps(CollectiveCall& call, std::uint64_t max_bytes) {
  const std::uint64_t total = call.bytes_per_rank[0];
  max_bytes = std::max<std::uint64_t>(max_bytes / 64, 1) * 64;
  if (call.params.compression.is_on() && total > 0) return GroupSections(call, max_bytes);
  std::vector<SectionGroup> steps(std::max<std::uint64_t>(1, CeilDivide(total, max_bytes)));
  const EvenSplit split(total, steps.size());
  for (std::size_t i = 0; i < steps.size(); ++i) {
    steps[i] = {.offset = split.OffsetAt(i), .bytes = split.BytesAt(i)};
  }
  return steps;
}

SectionPart PartOfSection(std::uint64_t elements, int owner, int owners) {
  constexpr std::uint64_t kBlockElements = 256;
  const auto parts = static_cast<std::uint64_t>(owners);
  const std::uint64_t rotation = elements * 0x9e3779b97f4a7c15 >> 32;  // Fibonacci hashing
  const std::uint64_t part = (static_cast<std::uint64_t>(owner) + rotation) % parts;
  const std::uint64_t blocks = CeilDivide(elements, kBlockElements);
  const auto boundary = [&](std::uint64_t index) {
    return std::min(blocks * index / parts * kBlockElements, elements);
  };
  return {boundary(part), boundary(part + 1) - boundary(part)};
}

}  // namespace hora
