#include "hora/shm/host_memory.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/types.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/int_math.h"

namespace hora {
namespace {

constexpr int kReadWrite = PROT_READ | PROT_WRITE;

// Flags of an entry of /proc/self/pagemap; see proc_pid_pagemap(5).
constexpr std::uint64_t kPagePresentOrSwapped = std::uint64_t{3} << 62;
constexpr std::uint64_t kPageOfFile = std::uint64_t{1} << 61;

std::size_t BasePageSize() {
  static const auto page = static_cast<std::size_t>(sysconf(_SC_PAGESIZE));
  return page;
}

Status MappingError(std::size_t bytes) {
  return Error(StatusCode::kResource, "shared memory: cannot map {} bytes: {}", bytes,
               std::strerror(errno));
}

// Returns whether a page of a file's private mapping has been copied, or if that is unknown.
bool HasPrivatePages(std::span<const std::byte> bytes) {
  // The descriptor describes the process that opened it, so a forked child needs its own.
  static thread_local struct Pagemap {
    ~Pagemap() {
      if (fd >= 0) close(fd);
    }
    pid_t owner = 0;
    int fd = -1;
  } pagemap;
  if (const pid_t self = getpid(); pagemap.owner != self || pagemap.fd < 0) {
    pagemap.owner = self;
    pagemap.fd = open("/proc/self/pagemap", O_RDONLY | O_CLOEXEC);
  }
  const auto is_private = [](std::uint64_t entry) {
    return (entry & kPagePresentOrSwapped) != 0 && (entry & kPageOfFile) == 0;
  };
  const std::size_t first = reinterpret_cast<std::uintptr_t>(bytes.data()) / BasePageSize();
  const std::size_t end = first + RoundUp(bytes.size(), BasePageSize()) / BasePageSize();
  std::array<std::uint64_t, 1024> buffer;
  for (std::size_t page = first; page < end; page += buffer.size()) {
    const auto entries = std::span(buffer).first(std::min(buffer.size(), end - page));
    const ssize_t count = pread(pagemap.fd, entries.data(), entries.size_bytes(),
                                static_cast<off_t>(page * sizeof(std::uint64_t)));
    if (count != static_cast<ssize_t>(entries.size_bytes())) return true;
    if (std::ranges::any_of(entries, is_private)) return true;
  }
  return false;
}

// POSIX does not promise that a private mapping shows later changes of its file.
bool ProbeCopyOnWrite() {
  const Result<Segment> file = Segment::Create(BasePageSize());
  if (!file) return false;
  void* const start = mmap(nullptr, BasePageSize(), kReadWrite, MAP_PRIVATE, file->fd(), 0);
  if (start == MAP_FAILED) return false;
  const std::span<const std::byte> page(static_cast<std::byte*>(start), BasePageSize());
  volatile int& shared = *reinterpret_cast<int*>(file->bytes().data());
  volatile int& copy = *static_cast<int*>(start);
  bool works = copy == 0;
  shared = 1;
  works = works && copy == 1 && !HasPrivatePages(page);
  copy = 2;
  works = works && shared == 1 && HasPrivatePages(page);
  munmap(start, BasePageSize());
  return works;
}

}  // namespace

HostMemory::HostMemory(std::shared_ptr<SharedRegion> region, std::size_t offset, Segment segment)
    : region_(std::move(region)), offset_(offset), segment_(std::move(segment)) {}

Result<std::shared_ptr<HostMemory>> HostMemory::Open(const RegionDirectory& directory,
                                                     std::uint64_t key, std::size_t bytes,
                                                     int members,
                                                     RegionDirectory::Contents contents) {
  const std::size_t alignment = PageFor(bytes);
  const std::size_t rounded = RoundUp(bytes, alignment);
  Result<std::shared_ptr<SharedRegion>> region =
      directory.Open(key, rounded + alignment - BasePageSize(), members, contents);
  if (!region) return Fail(std::move(region.error()));
  const std::size_t offset = RoundUp((*region)->offset(), alignment);
  Result<Segment> segment = Segment::MapPart((*region)->fd(), offset, bytes);
  if (!segment) return Fail(std::move(segment.error()));
  return std::shared_ptr<HostMemory>(
      new HostMemory(std::move(*region), offset, std::move(*segment)));
}

std::size_t HostMemory::PageFor(std::size_t bytes) {
  return bytes < kHugePage ? BasePageSize() : kHugePage;
}

// Only a page fault follows the mapping's request for huge pages, so it precedes fallocate.
Status HostMemory::Reserve(std::size_t part, std::size_t parts) const {
  const std::size_t size = bytes().size();
  const std::size_t stride = RoundUp((size + parts - 1) / parts, BasePageSize());
  const std::size_t begin = std::min(size, part * stride);
  const std::size_t count = std::min(size - begin, stride);
  Segment::Populate(bytes().subspan(begin, count));
  return Segment::ReservePart(region_->fd(), offset_ + begin, count);
}

bool HostMapping::SupportsCopyOnWrite() {
  static const bool is_supported = ProbeCopyOnWrite();
  return is_supported;
}

Result<std::unique_ptr<HostMapping>> HostMapping::Create(std::shared_ptr<const HostMemory> memory,
                                                         std::size_t offset, std::size_t bytes,
                                                         Mode mode) {
  // A huge page needs an address that is congruent to its offset.
  const std::size_t padding = bytes < kHugePage ? 0 : kHugePage;
  void* const found = mmap(nullptr, bytes + padding, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (found == MAP_FAILED) return Fail(MappingError(bytes));
  auto* start = static_cast<std::byte*>(found);
  if (padding != 0) {
    const std::size_t page_offset = offset / BasePageSize() * BasePageSize();
    const std::size_t skipped = (page_offset - reinterpret_cast<std::uintptr_t>(found)) % kHugePage;
    if (skipped != 0) munmap(found, skipped);
    start += skipped;
    munmap(start + RoundUp(bytes, BasePageSize()), padding - skipped);
  }
  std::unique_ptr<HostMapping> mapping(new HostMapping({start, bytes}));
  Status status = mapping->Remap(std::move(memory), offset, mode);
  if (!status.ok()) return Fail(std::move(status));
  return mapping;
}

HostMapping::~HostMapping() { munmap(bytes_.data(), bytes_.size()); }

Status HostMapping::Remap(std::shared_ptr<const HostMemory> memory, std::size_t offset, Mode mode) {
  const std::size_t size = memory->bytes().size();
  if (offset % BasePageSize() != 0 || offset > size || bytes_.size() > size - offset) {
    return Error(StatusCode::kInvalidArgument,
                 "shared memory: {} bytes at offset {} are unaligned or exceed the size of {}",
                 bytes_.size(), offset, size);
  }
  const int flags = MAP_FIXED | (mode == Mode::kShared ? MAP_SHARED : MAP_PRIVATE | MAP_NORESERVE);
  if (mmap(bytes_.data(), bytes_.size(), kReadWrite, flags, memory->region_->fd(),
           static_cast<off_t>(memory->offset_ + offset)) == MAP_FAILED) {
    return MappingError(bytes_.size());
  }
  if (bytes_.size() >= kHugePage) madvise(bytes_.data(), bytes_.size(), MADV_HUGEPAGE);
  memory_ = std::move(memory);
  return Status::Ok();
}

// Another thread that reads the range sees the same values at all times.
Status HostMapping::Detach() {
  if (memory_ == nullptr) return Status::Ok();
  const std::size_t size = bytes_.size();
  void* const copy = mmap(nullptr, size, kReadWrite, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (copy == MAP_FAILED) return MappingError(size);
  Segment::Populate({static_cast<std::byte*>(copy), size});
  std::memcpy(copy, bytes_.data(), size);
  if (mremap(copy, size, size, MREMAP_MAYMOVE | MREMAP_FIXED, bytes_.data()) == MAP_FAILED) {
    Status error = MappingError(size);
    munmap(copy, size);
    return error;
  }
  memory_.reset();
  return Status::Ok();
}

bool HostMapping::IsModified() const { return memory_ == nullptr || HasPrivatePages(bytes_); }

}  // namespace hora
