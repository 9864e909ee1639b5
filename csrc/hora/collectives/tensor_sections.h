// Splits a compressed allreduce so that the result does not depend on which tensors are fused.
//
// Each tensor is cut into sections at multiples of kSectionElements. Every layer that divides the
// work keeps sections whole or divides each section by its size alone, and passes the resulting
// sizes to the next layer as CollectiveCall::tensor_bytes.
#pragma once

#include <cstdint>
#include <vector>

#include "hora/collectives/collective_backend.h"

namespace hora {

inline constexpr std::uint64_t kSectionElements = 1u << 20;

// Consecutive sections of a batch that run in one step.
struct SectionGroup {
  std::uint64_t offset = 0;  // within the batch, in bytes
  std::uint64_t bytes = 0;
  std::vector<std::uint64_t> section_bytes;
};

// Returns the sections of an allreduce in groups of at most `max_bytes`. A larger section forms a
// group of its own. Without call.tensor_bytes, each segment of the output is a tensor.
std::vector<SectionGroup> GroupSections(CollectiveCall& call, std::uint64_t max_bytes);

// Splits an allreduce or a broadcast into at least one step: with a codec as GroupSections, and
// otherwise evenly at cache lines, without listing sections.
std::vector<SectionGroup> SplitIntoSteps(CollectiveCall& call, std::uint64_t max_bytes);

// A range of elements within a section.
struct SectionPart {
  std::uint64_t begin = 0;
  std::uint64_t elements = 0;
};

// Splits a section evenly among `owners`, at multiples of the largest codec block, and returns the
// part of `owner`. The first owner depends on the size, so that small tensors of different sizes
// have different owners.
SectionPart PartOfSection(std::uint64_t elements, int owner, int owners);

}  // namespace hora
