// Shared regions that the ranks of a host find by key, without communication.
#pragma once

#include <sys/types.h>

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>

#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/shm/segment.h"

namespace hora {

class RegionDirectory;

// One member's mapping of a region. The destructor releases the region, except in a forked child.
// The last member's release frees the memory, or keeps it for reuse if the kernel cannot free it.
// Thread-safe.
class SharedRegion {
 public:
  ~SharedRegion();
  SharedRegion(const SharedRegion&) = delete;
  SharedRegion& operator=(const SharedRegion&) = delete;

  std::span<std::byte> bytes() const { return segment_.bytes(); }  // page-aligned
  // The memfd and the region's offset in it, for further mappings. Valid until the release.
  int fd() const;
  std::size_t offset() const;

 private:
  friend class RegionDirectory;
  SharedRegion(std::shared_ptr<const RegionDirectory> directory, int number, Segment segment);

  const std::shared_ptr<const RegionDirectory> directory_;
  const int number_;  // of the directory's entry
  const Segment segment_;
  const pid_t owner_;
};

// A hash table in a host's memfd that maps keys to later ranges of that memfd. The table is
// lock-free and append-only, so a rank that dies or is stopped blocks no other rank. The regions of
// a dead rank are freed with the memfd. Owns a duplicate of the descriptor. Thread-safe; no method
// blocks.
class RegionDirectory : public std::enable_shared_from_this<RegionDirectory> {
 public:
  static constexpr int kMaxRegions = 1'000'000;  // over the life of the memfd
  static constexpr std::size_t kMaxRegionBytes = std::size_t{1} << 42;

  // The initial contents of a region.
  enum class Contents : std::uint8_t {
    kZeros,
    kAny,  // the region may reuse the memory of a released one
  };

  // Maps the directory at the page-aligned `offset` of `fd`. The caller keeps ownership of `fd`.
  static Result<std::shared_ptr<RegionDirectory>> Attach(int fd, std::size_t offset);

  // Finds or creates the region with `key`. The pages of a new region are allocated on first
  // access. Each of the `members` opens the region once, with the same arguments, and a key is
  // never reused. Returns kResource if out of memory, and kMismatch if the arguments differ.
  Result<std::shared_ptr<SharedRegion>> Open(std::uint64_t key, std::size_t bytes, int members,
                                             Contents contents = Contents::kZeros) const;

 private:
  friend class SharedRegion;
  struct Entry;
  struct Table;

  RegionDirectory(int fd, std::size_t first_offset, Segment table);
  Table& table() const;
  Result<int> FindOrInsert(std::uint64_t key, std::size_t bytes, int members) const;
  void ChooseRange(int number, Contents contents) const;
  int ClaimVacantRange(int number) const;
  Entry& RangeOf(int number) const;
  void Release(int number) const;

  const UniqueFd fd_;
  const std::size_t first_offset_;  // of the first region
  const Segment table_;
};

}  // namespace hora
