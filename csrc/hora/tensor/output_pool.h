// A caching allocator for outputs whose size is known only when the operation runs.
#pragma once

#include <cstddef>
#include <memory>
#include <span>
#include <vector>

#include "hora/base/mutex.h"

namespace hora {

// Caches large freed buffers, because faulting in fresh zeroed pages takes several times as long as
// writing the output.
//
// Buffers may outlive the pool, and are then unmapped when freed. Thread-safe and non-blocking: if
// another thread holds the lock, or held it when this process was forked, the cache is bypassed.
class OutputPool {
 public:
  static constexpr std::size_t kMinKeptBytes = 1u << 20;  // smaller buffers use operator new
  static constexpr std::size_t kAlignment = 64;

  struct PoolDeleter {
    std::weak_ptr<OutputPool> pool;
    std::size_t mapped_bytes = 0;  // 0: allocated by operator new
    void operator()(std::byte* data) const noexcept;
  };
  using Buffer = std::unique_ptr<std::byte[], PoolDeleter>;

  // Caches at most `limit_bytes` and evicts the oldest buffer first. With 0, every buffer comes
  // from operator new.
  explicit OutputPool(std::size_t limit_bytes);
  ~OutputPool();
  OutputPool(const OutputPool&) = delete;
  OutputPool& operator=(const OutputPool&) = delete;

  // Returns uninitialized memory aligned to kAlignment. `pool` may be null. Throws std::bad_alloc.
  static Buffer Allocate(const std::shared_ptr<OutputPool>& pool, std::size_t bytes);

  std::size_t kept_bytes() const;

 private:
  struct Mapping {
    std::byte* data = nullptr;
    std::size_t bytes = 0;
  };

  Mapping Take(std::size_t bytes) noexcept;
  bool TryCache(Mapping mapping) noexcept;

  const std::size_t limit_bytes_;
  mutable Mutex mutex_;
  std::vector<Mapping> cached_ HORA_GUARDED_BY(mutex_);  // oldest first; capacity is reserved
  std::size_t cached_bytes_ HORA_GUARDED_BY(mutex_) = 0;
};

// Requests huge pages for an output that the caller has just allocated. The page faults of a large
// output would otherwise take longer than the operation.
void AdviseHugePages(std::span<std::byte> output);

}  // namespace hora
