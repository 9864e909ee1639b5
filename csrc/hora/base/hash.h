// A 64-bit hash that is equal in all processes. It is not cryptographic.
#pragma once

#include <cstdint>
#include <string_view>

namespace hora {

// The finalizer of SplitMix64 (Steele, Lea and Flood 2014).
constexpr std::uint64_t MixBits(std::uint64_t bits) {
  bits = (bits ^ (bits >> 30)) * 0xbf58476d1ce4e5b9;
  bits = (bits ^ (bits >> 27)) * 0x94d049bb133111eb;
  return bits ^ (bits >> 31);
}

// Returns the hash of the sequence that `seed` stands for, followed by `value`.
constexpr std::uint64_t HashCombine(std::uint64_t seed, std::uint64_t value) {
  return MixBits((seed ^ value) + 0x9e3779b97f4a7c15 + (seed << 7));
}

constexpr std::uint64_t HashCombine(std::uint64_t seed, std::string_view text) {
  for (const char each : text) seed = HashCombine(seed, static_cast<unsigned char>(each));
  return HashCombine(seed, text.size());
}

}  // namespace hora
