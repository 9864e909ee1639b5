// A fast random number generator that gives the same sequence on every machine.
#pragma once

#include <cstdint>
#include <limits>

namespace hora {

inline std::uint64_t Mix(std::uint64_t value) {  // the finalizer of splitmix64
  value += 0x9E3779B97F4A7C15u;
  value = (value ^ (value >> 30)) * 0xBF58476D1CE4E5B9u;
  value = (value ^ (value >> 27)) * 0x94D049BB133111EBu;
  return value ^ (value >> 31);
}

// Also usable with the distributions of <random>.
class Random {
 public:
  using result_type = std::uint64_t;

  explicit Random(std::uint64_t seed) : state_(Mix(seed)) {}

  static constexpr result_type min() { return 0; }
  static constexpr result_type max() { return std::numeric_limits<result_type>::max(); }
  result_type operator()() { return Mix(state_++); }

  // Returns one of 2²⁴ evenly spaced values in [low, high).
  float Between(float low, float high) {
    return low + (high - low) * static_cast<float>((*this)() >> 40) * 0x1p-24f;
  }

 private:
  std::uint64_t state_;
};

}  // namespace hora
