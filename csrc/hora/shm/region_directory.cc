#include "hora/shm/region_directory.h"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <cstring>
#include <utility>

#include "hora/base/clock.h"
#include "hora/base/format.h"
#include "hora/base/int_math.h"

namespace hora {
namespace {

constexpr std::size_t kRegionBuckets = 509;  // a prime, because keys need not be hashes
constexpr std::int32_t kVacantRange = -1;
static_assert(RegionDirectory::kMaxRegionBytes < INT64_MAX / 2 / RegionDirectory::kMaxRegions,
              "the ranges of all regions fit into a file");

std::size_t WholePages(std::size_t bytes) {
  return RoundUp(bytes, static_cast<std::size_t>(sysconf(_SC_PAGESIZE)));
}

}  // namespace

// The last successful check of the available memory, which takes longer than all the rest of
// creating a group. A new region has no pages yet, so a check also serves the next second's
// regions.
class RecentMemoryCheck {
 public:
  Result<Segment> CreatePart(int fd, std::size_t offset, std::size_t bytes) {
    const Duration now = Now().time_since_epoch();
    const Duration age = now - Duration(time_.load());
    if (bytes <= bytes_.load() && std::chrono::abs(age) < std::chrono::seconds(1)) {
      return Segment::CreateSparsePart(fd, offset, bytes);
    }
    Result<Segment> part = Segment::CreatePart(fd, offset, bytes);
    bytes_.store(part ? bytes : 0);
    time_.store(now.count());
    return part;
  }

 private:
  std::atomic<std::uint64_t> bytes_;
  std::atomic<Duration::rep> time_;
};

// The creator writes the non-atomic fields before it links the entry into its bucket. Each entry
// owns a range of the memfd, and its region lies in that range or in the range of a released entry.
struct RegionDirectory::Entry {
  std::uint64_t key;
  std::uint64_t offset;
  std::uint64_t bytes;
  std::int32_t next;  // the number of the bucket's next entry; 0: none
  std::int32_t members;
  std::atomic<std::int32_t> releases;
  std::atomic<std::int32_t> range;  // the entry whose range holds this region; 0: not chosen yet
  // For a range that could not be freed: kVacantRange, or the entry that has claimed it.
  std::atomic<std::int32_t> claimant;
};

// Starts out as zeros. Only the pages of used entries are allocated.
struct RegionDirectory::Table {
  std::atomic<std::uint64_t> used_entries;
  std::atomic<std::uint64_t> used_bytes;
  RecentMemoryCheck memory_check;
  std::atomic<std::int32_t> buckets[kRegionBuckets];  // the number of the newest entry; 0: none
  Entry entries[kMaxRegions + 1];                     // indexed by number
};

SharedRegion::SharedRegion(std::shared_ptr<const RegionDirectory> directory, int number,
                           Segment segment)
    : directory_(std::move(directory)),
      number_(number),
      segment_(std::move(segment)),
      owner_(getpid()) {}

SharedRegion::~SharedRegion() {
  if (getpid() == owner_) directory_->Release(number_);
}

int SharedRegion::fd() const { return directory_->fd_.get(); }

std::size_t SharedRegion::offset() const { return directory_->RangeOf(number_).offset; }

RegionDirectory::RegionDirectory(int fd, std::size_t first_offset, Segment table)
    : fd_(fd), first_offset_(first_offset), table_(std::move(table)) {}

Result<std::shared_ptr<RegionDirectory>> RegionDirectory::Attach(int fd, std::size_t offset) {
  const std::size_t bytes = WholePages(sizeof(Table));
  Result<Segment> table = Segment::CreateSparsePart(fd, offset, bytes);
  if (!table) return Fail(std::move(table.error()));
  const int duplicate = fcntl(fd, F_DUPFD_CLOEXEC, 0);
  if (duplicate < 0) {
    return Fail(Error(StatusCode::kResource, "shared memory: cannot duplicate a descriptor: {}",
                      std::strerror(errno)));
  }
  return std::shared_ptr<RegionDirectory>(
      new RegionDirectory(duplicate, offset + bytes, std::move(*table)));
}

RegionDirectory::Table& RegionDirectory::table() const {
  return *reinterpret_cast<Table*>(table_.bytes().data());
}

Result<std::shared_ptr<SharedRegion>> RegionDirectory::Open(std::uint64_t key, std::size_t bytes,
                                                            int members, Contents contents) const {
  if (bytes == 0 || bytes > kMaxRegionBytes || members < 1) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "shared memory: invalid region of {} bytes for {} ranks", bytes, members));
  }
  const Result<int> number = FindOrInsert(key, bytes, members);
  if (!number) return Fail(number.error());
  const Entry& entry = table().entries[*number];
  if (entry.bytes != bytes || entry.members != members) {
    return Fail(Error(StatusCode::kMismatch,
                      "shared memory: region {:#x} has {} bytes for {} ranks, but this rank "
                      "expects {} bytes for {} ranks",
                      key, entry.bytes, entry.members, bytes, members));
  }
  ChooseRange(*number, contents);
  Result<Segment> part = table().memory_check.CreatePart(fd_.get(), RangeOf(*number).offset, bytes);
  if (!part) {
    Release(*number);
    return Fail(std::move(part.error()));
  }
  return std::shared_ptr<SharedRegion>(
      new SharedRegion(shared_from_this(), *number, std::move(*part)));
}

// A rank that loses the race for a key leaves an unused entry and range, which cost no memory.
Result<int> RegionDirectory::FindOrInsert(std::uint64_t key, std::size_t bytes, int members) const {
  Table& shared = table();
  std::atomic<std::int32_t>& bucket = shared.buckets[key % kRegionBuckets];
  std::int32_t newest = bucket.load();
  std::int32_t created = 0;
  do {
    for (std::int32_t number = newest; number != 0; number = shared.entries[number].next) {
      if (shared.entries[number].key == key) return number;
    }
    if (created == 0) {
      const std::uint64_t number = shared.used_entries.fetch_add(1) + 1;
      const std::uint64_t offset = first_offset_ + shared.used_bytes.fetch_add(WholePages(bytes));
      if (number > kMaxRegions) {
        return Fail(
            Error(StatusCode::kResource,
                  "shared memory: this job has used up its address space with {} groups, process "
                  "sets and symmetric tensors. Reuse them instead of creating them repeatedly",
                  number - 1));
      }
      created = static_cast<std::int32_t>(number);
      Entry& entry = shared.entries[created];
      entry.key = key;
      entry.offset = offset;
      entry.bytes = bytes;
      entry.members = members;
    }
    shared.entries[created].next = newest;
  } while (!bucket.compare_exchange_strong(newest, created));
  return created;
}

// Each member proposes a range, and the first proposal wins.
void RegionDirectory::ChooseRange(int number, Contents contents) const {
  std::atomic<std::int32_t>& range = table().entries[number].range;
  if (range.load() != 0) return;
  const int proposed = contents == Contents::kAny ? ClaimVacantRange(number) : number;
  std::int32_t chosen = 0;
  if (range.compare_exchange_strong(chosen, proposed) || chosen == proposed) return;
  std::int32_t claimant = number;
  table().entries[proposed].claimant.compare_exchange_strong(claimant, kVacantRange);
}

// Returns `number` if no vacant range fits. A member accepts a range that another member has
// claimed for the same region, so a race between them allocates no new memory.
int RegionDirectory::ClaimVacantRange(int number) const {
  Table& shared = table();
  const std::uint64_t bytes = shared.entries[number].bytes;
  const auto count =
      static_cast<int>(std::min<std::uint64_t>(shared.used_entries.load(), kMaxRegions));
  for (int candidate = 1; candidate <= count; ++candidate) {
    Entry& entry = shared.entries[candidate];
    if (entry.claimant.load() == 0 || entry.bytes < bytes || entry.bytes / 2 > bytes) continue;
    std::int32_t claimant = kVacantRange;
    if (entry.claimant.compare_exchange_strong(claimant, number) || claimant == number) {
      return candidate;
    }
  }
  return number;
}

RegionDirectory::Entry& RegionDirectory::RangeOf(int number) const {
  return table().entries[table().entries[number].range.load()];
}

void RegionDirectory::Release(int number) const {
  Entry& entry = table().entries[number];
  if (entry.releases.fetch_add(1) + 1 != entry.members) return;
  Entry& range = RangeOf(number);
  if (!Segment::FreePart(fd_.get(), range.offset, WholePages(range.bytes))) {
    range.claimant.store(kVacantRange);
  }
}

}  // namespace hora
