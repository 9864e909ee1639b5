// Cryptographically secure random numbers.
#pragma once

#include <sys/random.h>

#include <cstdint>

#include "hora/base/check.h"

namespace hora {

// Returns random bits from the kernel. std::random_device would make wheels, which link libstdc++
// statically, depend on the newest glibc.
inline std::uint64_t SecureRandom() {
  std::uint64_t number = 0;
  Check(getrandom(&number, sizeof(number), 0) == sizeof(number), "getrandom must succeed");
  return number;
}

}  // namespace hora
