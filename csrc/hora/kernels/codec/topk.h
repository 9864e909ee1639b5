// The largest few of some floats, and their places, in few bytes: the codec kTopK.
//
// First come the values, as bfloat16. Then come the gaps between their places, in Rice's code: as
// many zeros as the upper bits of a gap say, a one, and its lower bits. All gaps together have a
// known limit, and so has their code: 8.6 bits for a place where one number of a hundred is kept.
#pragma once

#include <cstddef>
#include <span>

namespace hora {

inline constexpr std::size_t kMaxTopKElements = 4096;

std::size_t TopKBytes(std::size_t kept, std::size_t elements);

// Keeps by magnitude, and of equal ones the first. NaNs are the largest. Does not allocate.
void EncodeTopK(std::size_t kept, std::span<const float> values, std::byte* to);

// All other values become 0. False: a place lies outside, or is missing.
bool DecodeTopK(std::size_t kept, const std::byte* from, std::span<float> values);

}  // namespace hora
