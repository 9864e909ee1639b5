// Prefetching of memory that other cores have read.
#pragma once

#include <cstddef>
#include <span>

namespace hora {

// Invalidates the other cores' copies of the cache lines, so that a later store need not wait.
inline void PrefetchForWriting(std::span<const std::byte> bytes) {
  for (std::size_t at = 0; at < bytes.size(); at += 64) {
#if defined(__x86_64__)
    // The builtin emits a read prefetch unless the target has PREFETCHW, a no-op on older CPUs.
    asm volatile("prefetchw %0" ::"m"(bytes[at]));
#else
    __builtin_prefetch(&bytes[at], 1);
#endif
  }
}

}  // namespace hora
