#include "hora/shm/symmetric_memory.h"

#include <algorithm>
#include <iterator>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/base/int_math.h"
#include "hora/base/mutex.h"

namespace hora {

SymmetricMemory::SymmetricMemory(std::shared_ptr<HostMemory> memory, std::uint64_t number,
                                 std::size_t rank, std::size_t stride, std::size_t bytes)
    : memory_(std::move(memory)), number_(number), rank_(rank), stride_(stride), bytes_(bytes) {}

Result<std::shared_ptr<SymmetricMemory>> SymmetricHeap::Map(const RegionDirectory& directory,
                                                            std::uint64_t number,
                                                            std::size_t bytes) {
  const auto ranks = static_cast<std::size_t>(size_);
  if (const std::size_t limit = RegionDirectory::kMaxRegionBytes / ranks / 2; bytes > limit) {
    return Fail(Error(StatusCode::kResource,
                      "{} bytes per rank are too many; with {} ranks, the limit is {}", bytes,
                      size_, limit));
  }
  const std::size_t stride = RoundUp(std::max<std::size_t>(bytes, 1), HostMemory::PageFor(bytes));
  // The directory may rely on a check from before the previous region was allocated.
  Status status = Segment::CheckCapacity(0, stride * ranks);
  if (!status.ok()) return Fail(std::move(status));
  const std::uint64_t key =
      HashCombine(HashCombine(static_cast<std::uint64_t>(set_), "symmetric memory"), number);
  auto memory =
      HostMemory::Open(directory, key, stride * ranks, size_, RegionDirectory::Contents::kZeros);
  if (!memory) return Fail(std::move(memory.error()));
  std::shared_ptr<SymmetricMemory> region(new SymmetricMemory(
      std::move(*memory), number, static_cast<std::size_t>(rank_), stride, bytes));
  const MutexLock lock(mutex_);
  // The new region may cover the addresses of released ones.
  std::erase_if(regions_, [](const auto& entry) { return entry.second.expired(); });
  regions_.emplace(region->slice().data(), region);
  return region;
}

std::shared_ptr<const SymmetricMemory> SymmetricHeap::Find(const std::byte* data,
                                                           std::size_t bytes) const {
  const MutexLock lock(mutex_);
  const auto after = regions_.upper_bound(data);
  auto region = after == regions_.begin() ? nullptr : std::prev(after)->second.lock();
  if (region == nullptr) return nullptr;
  const std::span<std::byte> slice = region->slice();
  const auto at = static_cast<std::size_t>(data - slice.data());
  return at < slice.size() && bytes <= slice.size() - at ? region : nullptr;
}

}  // namespace hora
