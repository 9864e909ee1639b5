// A copy between a caller's memory and shared memory.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>

namespace hora {

// Like memcpy, but copies blocks that are small enough for the compiler to use vector instructions.
inline void CopyInBlocks(std::byte* to, const std::byte* from, std::size_t count) {
  constexpr std::size_t kBlock = 256;
  std::size_t at = 0;
  for (; at + kBlock <= count; at += kBlock) std::memcpy(to + at, from + at, kBlock);
  if (at < count) std::memcpy(to + at, from + at, count - at);
}

// Like memcpy. The C library copies with `rep movsb`, which on AMD processors is up to 20 times
// slower if the target's offset in its page is 1 to 31 bytes above the source's. A large block from
// malloc has such an offset, 16 bytes. On Intel processors, memcpy is faster than CopyInBlocks.
inline void CopyBytes(std::byte* to, const std::byte* from, std::size_t count) {
#if defined(__x86_64__)
  const std::uintptr_t distance =
      (reinterpret_cast<std::uintptr_t>(to) - reinterpret_cast<std::uintptr_t>(from)) % 4096;
  if (distance != 0 && distance < 32 && __builtin_cpu_is("amd"))
    return CopyInBlocks(to, from, count);
#endif
  if (count != 0) std::memcpy(to, from, count);  // an empty range may be null
}

}  // namespace hora
