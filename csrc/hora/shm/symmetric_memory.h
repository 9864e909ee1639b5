// Symmetric memory: a region with one equal slice per rank of a process set. Every rank maps all
// slices.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <span>

#include "hora/base/mutex.h"
#include "hora/base/result.h"
#include "hora/shm/host_memory.h"

namespace hora {

// One rank's mapping of a region. Ranks allocate a region collectively and release it
// independently; the last release frees the memory. A region may outlive its job. A forked child
// can read and write the region, and the child's exit does not affect it. Thread-safe.
class SymmetricMemory {
 public:
  std::uint64_t number() const { return number_; }  // same on all ranks; unique within the heap
  // Returns this rank's slice, which initially holds zeros.
  std::span<std::byte> slice() const { return memory_->bytes().subspan(rank_ * stride_, bytes_); }
  // Rank r's slice starts at first_slice() + r * stride(). Slices are page-aligned, so an offset
  // has the same alignment in every slice on every rank.
  std::byte* first_slice() const { return memory_->bytes().data(); }
  std::size_t stride() const { return stride_; }

  // Call AllocateSlice (kResource if out of memory), then MapPeerSlices once all ranks have
  // allocated. No slice may be accessed earlier. Both calls block while they prefault pages.
  Status AllocateSlice() { return memory_->Reserve(rank_, memory_->bytes().size() / stride_); }
  void MapPeerSlices() { Segment::Populate(memory_->bytes()); }

 private:
  friend class SymmetricHeap;
  SymmetricMemory(std::shared_ptr<HostMemory> memory, std::uint64_t number, std::size_t rank,
                  std::size_t stride, std::size_t bytes);

  const std::shared_ptr<HostMemory> memory_;
  const std::uint64_t number_;
  const std::size_t rank_;
  const std::size_t stride_;
  const std::size_t bytes_;  // requested size of a slice
};

// Opens the regions of one process set on this rank, and finds them by address. Does not keep them
// alive. Thread-safe.
class SymmetricHeap {
 public:
  SymmetricHeap(int set, int rank, int size) : set_(set), rank_(rank), size_(size) {}

  // Maps a region without allocating its pages. Every rank must pass the same size and the same new
  // `number`. Returns kResource if the slices of all ranks do not fit into the available memory.
  Result<std::shared_ptr<SymmetricMemory>> Map(const RegionDirectory& directory,
                                               std::uint64_t number, std::size_t bytes);

  // Returns the region whose local slice contains [data, data + bytes), or null.
  std::shared_ptr<const SymmetricMemory> Find(const std::byte* data, std::size_t bytes) const;

 private:
  const int set_;
  const int rank_;
  const int size_;
  mutable Mutex mutex_;
  // By the address of the local slice.
  std::map<const std::byte*, std::weak_ptr<SymmetricMemory>> regions_ HORA_GUARDED_BY(mutex_);
};

}  // namespace hora
