// Reproducible random bytes.
#pragma once

#include <algorithm>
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

}  // namespace hora
