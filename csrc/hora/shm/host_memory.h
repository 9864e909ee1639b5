// Memory that the ranks of a host store once, and mappings of it that keep their address.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>

#include "hora/base/result.h"
#include "hora/shm/region_directory.h"
#include "hora/shm/segment.h"

namespace hora {

// One member's shared mapping of a region, aligned for huge pages. The last member's release frees
// the memory, even if a forked child still maps it. Thread-safe.
class HostMemory {
 public:
  // See RegionDirectory::Open. Allocates no pages.
  static Result<std::shared_ptr<HostMemory>> Open(
      const RegionDirectory& directory, std::uint64_t key, std::size_t bytes, int members,
      RegionDirectory::Contents contents = RegionDirectory::Contents::kAny);
  // Returns the size of the pages that suit `bytes` of memory: huge pages, or base pages.
  static std::size_t PageFor(std::size_t bytes);

  std::span<std::byte> bytes() const { return segment_.bytes(); }
  // Allocates the pages of one of `parts` equal parts, on the caller's NUMA node. Returns kResource
  // if out of memory. An access to a part that no member has reserved may raise SIGBUS.
  Status Reserve(std::size_t part, std::size_t parts) const;

 private:
  friend class HostMapping;
  HostMemory(std::shared_ptr<SharedRegion> region, std::size_t offset, Segment segment);

  const std::shared_ptr<SharedRegion> region_;
  const std::size_t offset_;  // within the memfd
  const Segment segment_;
};

// A range of addresses that maps a part of a HostMemory, or private memory. The address stays the
// same when the mapped memory changes, so pointers into the range remain valid. Not thread-safe.
class HostMapping {
 public:
  enum class Mode : std::uint8_t {
    kShared,       // writes reach the HostMemory
    kCopyOnWrite,  // a page follows the HostMemory until it is written, and is private afterwards
  };

  // Returns whether the kernel provides kCopyOnWrite and the page flags that IsModified reads.
  static bool SupportsCopyOnWrite();

  // Maps `bytes` of `memory` at the page-aligned `offset`.
  static Result<std::unique_ptr<HostMapping>> Create(std::shared_ptr<const HostMemory> memory,
                                                     std::size_t offset, std::size_t bytes,
                                                     Mode mode);
  ~HostMapping();
  HostMapping(const HostMapping&) = delete;
  HostMapping& operator=(const HostMapping&) = delete;

  std::span<std::byte> bytes() const { return bytes_; }

  // Replaces the mapped memory, and discards all private pages.
  Status Remap(std::shared_ptr<const HostMemory> memory, std::size_t offset, Mode mode);
  // Replaces the mapped memory by a private copy, and releases the HostMemory.
  Status Detach();
  // Returns whether a page is private, or the kernel does not tell.
  bool IsModified() const;

 private:
  explicit HostMapping(std::span<std::byte> bytes) : bytes_(bytes) {}

  const std::span<std::byte> bytes_;
  std::shared_ptr<const HostMemory> memory_;  // null after Detach
};

}  // namespace hora
