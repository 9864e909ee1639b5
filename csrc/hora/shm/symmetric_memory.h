// Symmetric memory: a region with one equal slice per rank of a process set. Every rank maps all
// slices.
#pragma once

#include <sys/types.h>

#include <cstddef>
#include <cstdint>
#include <memory>
#include <mutex>
#include <shared_mutex>
#include <span>
#include <vector>

#include "hora/base/result.h"
#include "hora/base/thread_annotations.h"
#include "hora/shm/segment.h"

namespace hora {

class SymmetricHeap;

// One rank's mapping of a region. Ranks allocate a region collectively and release it
// independently; the last release frees the memory. A region may outlive its job. A forked child
// can read and write the region, and the child's exit does not affect it. Thread-safe.
class SymmetricMemory {
 public:
  ~SymmetricMemory();
  SymmetricMemory(const SymmetricMemory&) = delete;
  SymmetricMemory& operator=(const SymmetricMemory&) = delete;

  std::uint64_t number() const { return number_; }  // same on all ranks; unique within the heap
  std::span<std::byte> slice() const;               // this rank's slice; initially zeros
  // Rank r's slice starts at first_slice() + r * stride(). Slices are page-aligned, so an offset
  // has the same alignment in every slice on every rank.
  std::byte* first_slice() const { return segment_.bytes().data(); }
  std::size_t stride() const { return stride_; }

  // Call AllocateSlice (kResource if out of memory), then MapPeerSlices once all ranks have
  // allocated. No slice may be accessed earlier. Both calls block while they prefault pages.
  Status AllocateSlice();
  void MapPeerSlices() { Segment::Populate(segment_.bytes()); }

 private:
  friend class SymmetricHeap;
  struct Header;

  SymmetricMemory(std::shared_ptr<SymmetricHeap> heap, Segment segment, std::uint64_t number,
                  std::size_t offset, std::size_t stride, std::size_t bytes);
  Header& header() const;

  const std::shared_ptr<SymmetricHeap> heap_;
  const Segment segment_;
  const std::uint64_t number_;
  const std::size_t offset_;  // within the memfd
  const std::size_t stride_;
  const std::size_t bytes_;  // requested size of a slice
  const pid_t owner_;        // the process that holds the reference; not a forked child
};

// Allocates the regions of one process set on this rank. Each region is a range of the host's memfd
// (see Segment). Each set has its own range of offsets, after those of the Board objects. Owns a
// duplicate of the descriptor. Thread-safe.
class SymmetricHeap : public std::enable_shared_from_this<SymmetricHeap> {
 public:
  // The caller keeps ownership of `fd`. Returns kResource if `fd` cannot be duplicated.
  static Result<std::shared_ptr<SymmetricHeap>> Create(int fd, int set, int rank, int size);
  ~SymmetricHeap();
  SymmetricHeap(const SymmetricHeap&) = delete;
  SymmetricHeap& operator=(const SymmetricHeap&) = delete;

  int rank() const { return rank_; }
  int size() const { return size_; }

  // Checks that a region of `bytes` per rank fits. Call it before any rank allocates the region.
  Status CheckCapacity(std::size_t bytes) const;
  // Maps the next region. Every rank must call Map with the same size, then AllocateSlice. If a
  // rank fails, all ranks release the region, but only after every rank has reported its result.
  Result<std::shared_ptr<SymmetricMemory>> Map(std::size_t bytes);

  // Returns the region whose local slice contains [data, data + bytes), or null. The pointer is
  // valid as long as that memory is in use.
  const SymmetricMemory* Find(const std::byte* data, std::size_t bytes) const;

 private:
  friend class SymmetricMemory;
  SymmetricHeap(int fd, int set, int rank, int size);
  std::size_t StrideFor(std::size_t bytes) const;
  void Unregister(const SymmetricMemory& region);

  const int fd_;
  const int set_;
  const int rank_;
  const int size_;
  std::mutex next_mutex_;
  std::uint64_t next_number_ HORA_GUARDED_BY(next_mutex_) = 1;
  std::size_t next_offset_ HORA_GUARDED_BY(next_mutex_);  // same on all ranks
  mutable std::shared_mutex regions_mutex_;
  // Sorted by the address of the local slice.
  std::vector<const SymmetricMemory*> regions_ HORA_GUARDED_BY(regions_mutex_);
};

}  // namespace hora
