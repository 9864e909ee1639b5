#include "cuda_simulator/memory.h"

#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>

#include "cuda_simulator/report.h"

namespace cuda_simulator {
namespace {

// The program's addresses are in the first half of the arena, and their backing in the second.
constexpr std::size_t kHalfArenaBytes = std::size_t{1} << 38;
constexpr int kReadWrite = PROT_READ | PROT_WRITE;
constexpr int kAnonymous = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;

std::uintptr_t Map(std::uintptr_t address, std::size_t bytes, int protection, int flags,
                   int file = -1) {
  void* const mapped = mmap(reinterpret_cast<void*>(address), bytes, protection,
                            flags | (address != 0 ? MAP_FIXED : 0), file, 0);
  if (mapped == MAP_FAILED) {
    std::perror("CUDA simulator: mmap");
    std::abort();
  }
  return reinterpret_cast<std::uintptr_t>(mapped);
}

std::uintptr_t Arena() {
  static const std::uintptr_t arena = Map(0, 2 * kHalfArenaBytes, PROT_NONE, kAnonymous);
  return arena;
}

std::uintptr_t PageFloor(std::uintptr_t address) { return address - address % getpagesize(); }
std::uintptr_t PageCeiling(std::uintptr_t address) {
  return PageFloor(address + getpagesize() - 1);
}

}  // namespace

std::byte* Backing(const void* address) {
  const auto value = reinterpret_cast<std::uintptr_t>(address);
  return reinterpret_cast<std::byte*>(value - Arena() < kHalfArenaBytes ? value + kHalfArenaBytes
                                                                        : value);
}

void* Memory::Allocate(std::size_t bytes, int device) {
  if (bytes == 0) return nullptr;
  const std::uintptr_t address = Arena() + used_bytes_;
  used_bytes_ += PageCeiling(bytes) + getpagesize();
  if (used_bytes_ > kHalfArenaBytes) {
    ReportViolation("unimplemented", "more than 256 GiB of allocations in one process");
    std::abort();
  }
  if (device == kPinned) {
    const int file = memfd_create("pinned", MFD_CLOEXEC);
    if (ftruncate(file, static_cast<off_t>(bytes)) != 0) std::abort();
    Map(address, bytes, kReadWrite, MAP_SHARED, file);
    Map(address + kHalfArenaBytes, bytes, kReadWrite, MAP_SHARED, file);
    close(file);
  } else {
    Map(address + kHalfArenaBytes, bytes, kReadWrite, kAnonymous);
  }
  allocations_[address] = {bytes, device};
  return reinterpret_cast<void*>(address);
}

bool Memory::Free(void* address) {
  const auto found = allocations_.find(reinterpret_cast<std::uintptr_t>(address));
  if (found == allocations_.end()) return false;
  const std::uintptr_t begin = found->first, bytes = found->second.bytes;
  Map(begin, bytes, PROT_NONE, kAnonymous);
  Map(begin + kHalfArenaBytes, bytes, kReadWrite, kAnonymous);  // discards the pages
  histories_.erase(histories_.upper_bound(begin), histories_.lower_bound(begin + bytes));
  allocations_.erase(found);
  return true;
}

const Memory::Allocation* Memory::Find(const void* address, std::size_t bytes) const {
  const auto begin = reinterpret_cast<std::uintptr_t>(address);
  auto found = allocations_.upper_bound(begin);
  if (found == allocations_.begin()) return nullptr;
  --found;
  return begin + bytes <= found->first + found->second.bytes ? &found->second : nullptr;
}

std::map<std::uintptr_t, Memory::History>::iterator Memory::SplitAt(std::uintptr_t address) {
  const auto containing = std::prev(histories_.upper_bound(address));
  return histories_.try_emplace(containing, address, containing->second);
}

void Memory::Record(const Access& access, const std::shared_ptr<const Operation>& operation,
                    const VectorClock& clock) {
  const auto begin = reinterpret_cast<std::uintptr_t>(access.address);
  const std::uintptr_t end = begin + access.bytes;
  const bool is_pinned = Find(access.address)->device == kPinned;
  bool has_reported = false;
  const auto check = [&](const std::shared_ptr<const Operation>& earlier, const char* kind) {
    if (has_reported || earlier == nullptr || clock.Includes(earlier->position)) return;
    has_reported = true;
    ReportViolation("race", Concat(operation->description, access.is_write ? " writes " : " reads ",
                                   access.bytes, " bytes of ", is_pinned ? "pinned" : "device",
                                   " memory, but is not ordered after the ", kind, " by ",
                                   earlier->description));
  };
  const auto first = SplitAt(begin), last = SplitAt(end);
  for (auto range = first; range != last; ++range) {
    History& history = range->second;
    check(history.write, "write");
    if (access.is_write) {
      for (const auto& read : history.reads) check(read, "read");
    } else {
      std::erase_if(history.reads,
                    [&](const auto& read) { return clock.Includes(read->position); });
      history.reads.push_back(operation);
    }
  }
  if (access.is_write) {
    histories_.erase(std::next(first), last);
    first->second = {.write = operation, .reads = {}};
  }
  if (is_pinned && PageCeiling(begin) < PageFloor(end)) {
    protected_.push_back({PageCeiling(begin), PageFloor(end), access.is_write, operation});
    ApplyProtection(PageCeiling(begin), PageFloor(end));
  }
}

void Memory::ApplyProtection(std::uintptr_t begin, std::uintptr_t end) {
  mprotect(reinterpret_cast<void*>(begin), end - begin, kReadWrite);
  for (const bool is_write : {false, true}) {
    for (const ProtectedPages& pages : protected_) {
      const std::uintptr_t from = std::max(begin, pages.begin), to = std::min(end, pages.end);
      if (pages.is_write != is_write || from >= to) continue;
      mprotect(reinterpret_cast<void*>(from), to - from, is_write ? PROT_NONE : PROT_READ);
    }
  }
}

void Memory::Unprotect(const VectorClock& host) {
  const auto completed = std::ranges::partition(
      protected_, [&](const auto& pages) { return !host.Includes(pages.operation->position); });
  const std::vector<ProtectedPages> released(completed.begin(), completed.end());
  protected_.erase(completed.begin(), completed.end());
  for (const ProtectedPages& pages : released) ApplyProtection(pages.begin, pages.end);
}

bool Memory::ReportFault(const void* address) {
  if (Backing(address) == address) return false;
  const Allocation* const allocation = Find(address);
  if (allocation == nullptr || allocation->device != kPinned) {
    ReportViolation("invalid access", "the host accesses device memory or freed pinned memory");
    return false;
  }
  const auto value = reinterpret_cast<std::uintptr_t>(address);
  const auto found = std::ranges::find_if(
      protected_, [&](const auto& pages) { return pages.begin <= value && value < pages.end; });
  // Another thread may have waited for the operation since the fault.
  const std::string user = found == protected_.end() ? "a stream" : found->operation->description;
  ReportViolation("race", "the host accesses pinned memory, but has not waited for " + user);
  if (found != protected_.end()) {
    const ProtectedPages pages = *found;
    protected_.erase(found);
    ApplyProtection(pages.begin, pages.end);
  }
  return true;
}

}  // namespace cuda_simulator
