// Portable random numbers, so that a failing seed can be replayed on any machine.
#pragma once

#include <cstdint>

#include "support/random.h"

namespace hora::sim {

using hora::Mix;

template <class... Parts>
std::uint64_t Mix(std::uint64_t first, Parts... rest) {
  return Mix(first ^ Mix(static_cast<std::uint64_t>(rest)...));
}

class Random {
 public:
  explicit Random(std::uint64_t seed) : state_(Mix(seed)) {}

  std::uint64_t Next() { return Mix(state_++); }
  int Below(int bound) { return static_cast<int>(Next() % static_cast<std::uint64_t>(bound)); }
  int Between(int low, int high) { return low + Below(high - low + 1); }
  bool OneIn(int chances) { return Below(chances) == 0; }

  template <class Choices>
  auto Pick(const Choices& choices) {
    return *(choices.begin() + Below(static_cast<int>(choices.size())));
  }

 private:
  std::uint64_t state_;
};

}  // namespace hora::sim
