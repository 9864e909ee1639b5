// A copy between a caller's memory and shared memory.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>

namespace hora {

// Like memcpy. The C library copies with `rep movsb`, which on AMD processors is up to 20 times
// slower if the target's offset in its page is 1 to 31 bytes above the source's. A large block from
// malloc has such an offset, 16 bytes.
inline void CopyBytes(std::byte* to, const std::byte* from, std::size_t count) {
  constexpr std::size_t kBlock = 256;  // the compiler copies a block with vector instructions
  const std::uintptr_t distance =
      (reinterpret_cast<std::uintptr_t>(to) - reinterpret_cast<std::uintptr_t>(from)) % 4096;
  std::size_t at = 0;
  if (distance != 0 && distance < 32) {
    for (; at + kBlock <= count; at += kBlock) std::memcpy(to + at, from + at, kBlock);
  }
  if (at < count) std::memcpy(to + at, from + at, count - at);  // an empty range may be null
}

}  // namespace hora
