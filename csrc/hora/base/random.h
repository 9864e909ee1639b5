#pragma once

#include <sys/random.h>

#include <cstdint>

#include "hora/base/check.h"

namespace hora {

// What nobody can guess, from the kernel. std::random_device would tie wheels, which have C++'s
// library inside, to the newest glibc.
inline std::uint64_t SecureRandom() {
  std::uint64_t number = 0;
  Check(getrandom(&number, sizeof(number), 0) == sizeof(number), "the system has no random bytes");
  return number;
}

}  // namespace hora
