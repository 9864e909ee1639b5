#include "hora/tensor/output_pool.h"

#include <sys/mman.h>

#include <algorithm>
#include <cstdint>
#include <new>

#include "hora/base/int_math.h"

namespace hora {
namespace {

constexpr std::size_t kPage = 4096;
constexpr std::size_t kMaxMappings = 256;
constexpr std::size_t kAlwaysMappedBytes = 32u << 20;  // malloc reuses smaller blocks

// Maps anonymous memory and requests huge pages, each of which replaces 512 page faults.
std::byte* Map(std::size_t bytes) {
  const std::size_t slack = bytes >= kHugePage ? kHugePage : 0;
  void* const begin =
      mmap(nullptr, bytes + slack, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (begin == MAP_FAILED) throw std::bad_alloc();
  if (slack == 0) return static_cast<std::byte*>(begin);
  const auto at = reinterpret_cast<std::uintptr_t>(begin);
  const std::size_t before = RoundUp(at, kHugePage) - at;
  std::byte* const data = static_cast<std::byte*>(begin) + before;
  if (before > 0) munmap(begin, before);
  if (before < slack) munmap(data + bytes, slack - before);
  madvise(data, bytes, MADV_HUGEPAGE);  // only a hint
  return data;
}

}  // namespace

void AdviseHugePages(std::span<std::byte> output) {
  if (output.size() < kAlwaysMappedBytes) return;
  const auto at = reinterpret_cast<std::uintptr_t>(output.data());
  output = output.subspan(RoundUp(at, kHugePage) - at);
  madvise(output.data(), output.size() / kHugePage * kHugePage, MADV_HUGEPAGE);
}

OutputPool::OutputPool(std::size_t limit_bytes) : limit_bytes_(limit_bytes) {
  cached_.reserve(std::min(limit_bytes / kMinKeptBytes, kMaxMappings));
}

OutputPool::~OutputPool() {
  for (const Mapping& mapping : cached_) munmap(mapping.data, mapping.bytes);
}

OutputPool::Buffer OutputPool::Allocate(const std::shared_ptr<OutputPool>& pool,
                                        std::size_t bytes) {
  if (bytes < kMinKeptBytes || pool == nullptr || pool->limit_bytes_ == 0) {
    auto* const data = static_cast<std::byte*>(
        ::operator new[](std::max<std::size_t>(bytes, 1), std::align_val_t{kAlignment}));
    return Buffer(data);
  }
  Mapping mapping = pool->Take(bytes);
  if (mapping.data == nullptr) {
    mapping.bytes = RoundUp(bytes, kPage);
    mapping.data = Map(mapping.bytes);
  }
  return Buffer(mapping.data, PoolDeleter{.pool = pool, .mapped_bytes = mapping.bytes});
}

void OutputPool::PoolDeleter::operator()(std::byte* data) const noexcept {
  if (mapped_bytes == 0) {
    ::operator delete[](data, std::align_val_t{kAlignment});
    return;
  }
  const std::shared_ptr<OutputPool> owner = pool.lock();
  if (owner == nullptr || !owner->TryCache({data, mapped_bytes})) munmap(data, mapped_bytes);
}

std::size_t OutputPool::kept_bytes() const {
  const MutexLock lock(mutex_);
  return cached_bytes_;
}

// Removes and returns the smallest cached mapping that fits and wastes at most a quarter of
// `bytes`. Ties go to the newest mapping, which is most likely to be in a CPU cache.
OutputPool::Mapping OutputPool::Take(std::size_t bytes) noexcept {
  if (!mutex_.try_lock()) return {};
  const MutexLock lock(mutex_, std::adopt_lock);
  auto best = cached_.end();
  for (auto mapping = cached_.begin(); mapping != cached_.end(); ++mapping) {
    const bool fits = mapping->bytes >= bytes && mapping->bytes - bytes <= bytes / 4 + kPage;
    if (fits && (best == cached_.end() || mapping->bytes <= best->bytes)) best = mapping;
  }
  if (best == cached_.end()) return {};
  const Mapping found = *best;
  cached_.erase(best);
  cached_bytes_ -= found.bytes;
  return found;
}

bool OutputPool::TryCache(Mapping mapping) noexcept {
  if (!mutex_.try_lock()) return false;
  const MutexLock lock(mutex_, std::adopt_lock);
  if (mapping.bytes > limit_bytes_ || cached_.capacity() == 0) return false;
  while (cached_bytes_ + mapping.bytes > limit_bytes_ || cached_.size() == cached_.capacity()) {
    const Mapping oldest = cached_.front();
    munmap(oldest.data, oldest.bytes);
    cached_bytes_ -= oldest.bytes;
    cached_.erase(cached_.begin());
  }
  cached_.push_back(mapping);
  cached_bytes_ += mapping.bytes;
  return true;
}

}  // namespace hora
