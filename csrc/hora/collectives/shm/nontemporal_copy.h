// Non-temporal and prefetching copies out of the shared windows.
//
// Cache lines written by another core arrive one at a time over the interconnect (3–4 ns each)
// while the memory bus is idle. A copy of such lines can prefetch the next input at no cost.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>

namespace hora {

// Tensors of at least this size exceed a core's private cache, so prefetching helps. For smaller
// tensors it only slows the copy.
inline constexpr std::size_t kPrefetchMinBytes = 2u << 20;

// Results of at least this size are evicted from the cache before they are read.
inline constexpr std::size_t kNonTemporalMinBytes = 16u << 20;

// The order of non-temporal stores. The best order differs severalfold between processors: some
// prefetch in several pages at once, while others write slowly to more than one page.
enum class LineOrder : std::uint8_t { kInterleavedPages, kSequential };
// Returns the faster order on this machine. The first call measures it for a few milliseconds.
LineOrder FasterLineOrder();

// memcpy with non-temporal stores, which neither read the target lines nor evict cached data.
void CopyNonTemporal(LineOrder order, std::byte* to, const std::byte* from, std::size_t count);
void CopyNonTemporal(std::byte* to, const std::byte* from, std::size_t count);

// Copies bytes written by other cores, and starts loading at most as many bytes of `next` into the
// L2 cache.
inline void CopyWithPrefetch(std::byte* to, const std::byte* from, std::size_t count,
                             std::span<const std::byte> next) {
  constexpr std::size_t kBlock = 256;
  std::size_t at = 0;
  for (; at + kBlock <= count; at += kBlock) {
    const std::size_t end = std::min(at + kBlock, next.size());
    for (std::size_t line = at; line < end; line += 64) {
      __builtin_prefetch(next.data() + line, 0, 2);
    }
    std::memcpy(to + at, from + at, kBlock);
  }
  std::memcpy(to + at, from + at, count - at);
}

}  // namespace hora
