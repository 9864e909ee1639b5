// Reproducible random bytes.
#pragma once

#include <algorithm>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <vector>

#include "support/random.h"

namespace hora {

inline std::vector<std::byte> RandomBytes(std::size_t count, std::uint64_t seed = 1) {
  Random random(seed);
  std::vector<std::byte> bytes(count);
  for (std::size_t at = 0; at < count; at += sizeof(std::uint64_t)) {
    const std::uint64_t word = random();
    std::memcpy(bytes.data() + at, &word, std::min(sizeof(word), count - at));
  }
  return bytes;
}

// Like RandomBytes, but runs of zeros of all lengths alternate with the other bytes.
inline std::vector<std::byte> RandomBytesWithZeros(std::size_t count, std::uint64_t seed) {
  std::vector<std::byte> bytes = RandomBytes(count, seed);
  Random random(~seed);
  const std::size_t longest_zeros = std::size_t{512} << random() % 12;
  const std::size_t longest_others = std::size_t{1} << random() % 20;
  for (std::size_t at = random() % longest_others; at < count;
       at += 1 + random() % longest_others) {
    const std::size_t zeros = std::min<std::size_t>(count - at, random() % longest_zeros);
    std::memset(bytes.data() + at, 0, zeros);
    at += zeros;
  }
  return bytes;
}

// Returns numbers whose exponents vary like those of a gradient, so that they shrink when they are
// packed. `element_bytes` is 4 for float32, or 2 for bfloat16.
inline std::vector<std::byte> RandomFloatBytes(std::size_t count, std::uint64_t seed = 1,
                                               std::size_t element_bytes = 4) {
  std::vector<std::byte> bytes = RandomBytes(count, seed);
  for (std::size_t at = element_bytes - 1; at < count; at += element_bytes) {
    const int smaller = std::countr_zero(std::to_integer<unsigned>(bytes[at]) | 0x80u);
    bytes[at] = (bytes[at] & std::byte{0x80}) | static_cast<std::byte>(0x3c - smaller);
  }
  return bytes;
}

// Returns sections of all lengths, each of which packs in another way or not at all.
inline std::vector<std::byte> RandomMixedBytes(std::size_t count, std::uint64_t seed) {
  std::vector<std::byte> bytes;
  Random random(~seed);
  while (bytes.size() < count) {
    const std::size_t longest = std::size_t{256} << random() % 12;
    const std::size_t size = std::min<std::size_t>(count - bytes.size(), 1 + random() % longest);
    const std::uint64_t kind = random() % 6;
    std::vector<std::byte> section = kind == 0   ? RandomBytes(size, random())
                                     : kind == 1 ? RandomBytesWithZeros(size, random())
                                     : kind == 2 ? RandomFloatBytes(size, random(), 2)
                                                 : RandomFloatBytes(size, random());
    // The low bytes of a gradient under autocast are zero, and those of a sum are partly zero.
    for (std::size_t at = 0; kind >= 4 && at + 1 < size; at += 4) {
      if (kind == 4 || section[at + 1] < std::byte{160}) section[at + 1] = std::byte{0};
      section[at] = std::byte{0};
    }
    bytes.insert(bytes.end(), section.begin(), section.end());
  }
  return bytes;
}

}  // namespace hora
