// The top-k codec: keeps the values of largest magnitude and their indices.
//
// The encoding holds the values as bfloat16, then the gaps between their indices in a Rice code:
// the upper bits of a gap in unary (zeros, then a one), followed by its lower bits. The sum of the
// gaps is bounded, so the size is fixed: 8.6 bits per index if 1% of the values is kept.
#pragma once

#include <cstddef>
#include <span>

namespace hora {

inline constexpr std::size_t kMaxTopKElements = 4096;

std::size_t TopKBytes(std::size_t kept, std::size_t elements);

// Ties go to the lower index, and NaN counts as the largest magnitude. Does not allocate.
void EncodeTopK(std::size_t kept, std::span<const float> values, std::byte* to);

// Sets all other values to 0. Returns false if an index is missing or out of range.
bool DecodeTopK(std::size_t kept, const std::byte* from, std::span<float> values);

}  // namespace hora
