#include "hora/shm/segment.h"

#include <fcntl.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstdint>
#include <cstring>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/int_math.h"
#include "hora/base/unique_fd.h"
#include "hora/shm/available_memory.h"

namespace hora {
namespace {

// A signal undoes the fallocate(2) that it interrupts. Reserving in chunks limits the lost work.
constexpr std::size_t kReserveChunkBytes = 16u << 20;
// Larger mappings are faulted in on use, because prefaulting them costs more than it saves.
constexpr std::size_t kPopulateLimit = 64u << 20;

constexpr auto kMaxOffset = static_cast<std::size_t>(std::numeric_limits<off_t>::max());

// Returns RLIMIT_FSIZE. A reservation beyond it would kill the process with SIGXFSZ.
std::size_t MaxFileSize() {
  rlimit limit{};
  if (getrlimit(RLIMIT_FSIZE, &limit) != 0 || limit.rlim_cur == RLIM_INFINITY) {
    return kNoMemoryLimit;
  }
  return limit.rlim_cur;
}

Status CheckFileSize(std::size_t offset, std::size_t bytes) {
  if (const std::size_t limit = MaxFileSize(); bytes > limit || offset > limit - bytes) {
    return Error(
        StatusCode::kResource,
        "shared memory: need {} bytes, but the file size limit is {}; raise it (ulimit -f)",
        offset + bytes, limit);
  }
  return Status::Ok();
}

// Grows the memfd to at least `end` bytes without reserving memory.
Status Extend(int fd, std::size_t end) {
  const auto is_large_enough = [&] {
    struct stat info {};
    return fstat(fd, &info) == 0 && info.st_size >= static_cast<off_t>(end);
  };
  // The seal makes ftruncate fail if another process has grown the memfd further meanwhile.
  if (is_large_enough() || ftruncate(fd, static_cast<off_t>(end)) == 0 || is_large_enough()) {
    return Status::Ok();
  }
  return Error(StatusCode::kResource, "shared memory: cannot grow to {} bytes: {}", end,
               std::strerror(errno));
}

// Returns a free address that is congruent to `offset` modulo the huge page size. If another thread
// maps the address first, the caller's mapping falls back to small pages.
void* FindHugePageAddress(std::size_t offset, std::size_t bytes) {
  const std::size_t padded = bytes + kHugePage;
  void* const found = mmap(nullptr, padded, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (found == MAP_FAILED) return nullptr;
  munmap(found, padded);
  const auto address = reinterpret_cast<std::uintptr_t>(found);
  return static_cast<std::byte*>(found) + (offset - address) % kHugePage;
}

Result<std::span<std::byte>> MapAt(void* address, int fd, std::size_t offset, std::size_t bytes) {
  void* const start =
      mmap(address, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, fd, static_cast<off_t>(offset));
  if (start == MAP_FAILED) {
    return Fail(Error(StatusCode::kResource, "shared memory: cannot map {} bytes: {}", bytes,
                      std::strerror(errno)));
  }
  return std::span<std::byte>(static_cast<std::byte*>(start), bytes);
}

// Returns the size of a memfd, or an error unless it is sealed against shrinking.
Result<std::size_t> SealedSize(int fd) {
  const int seals = fcntl(fd, F_GET_SEALS);
  struct stat info {};
  if (seals < 0 || fstat(fd, &info) != 0) {
    return Fail(Error(StatusCode::kInternal, "shared memory: descriptor {} is not a memfd: {}", fd,
                      std::strerror(errno)));
  }
  if ((seals & F_SEAL_SHRINK) == 0 || info.st_size <= 0) {
    return Fail(Error(StatusCode::kInternal,
                      "shared memory: invalid segment: it must be non-empty and have "
                      "F_SEAL_SHRINK, but has {} bytes and is {}",
                      info.st_size, (seals & F_SEAL_SHRINK) != 0 ? "sealed" : "not sealed"));
  }
  return static_cast<std::size_t>(info.st_size);
}

}  // namespace

Result<Segment> Segment::Create(std::size_t bytes, Commit commit) {
  if (bytes == 0 || bytes > kMaxOffset) {
    return Fail(
        Error(StatusCode::kInvalidArgument, "shared memory: invalid size of {} bytes", bytes));
  }
  const int fd = memfd_create("hora", MFD_CLOEXEC | MFD_ALLOW_SEALING);
  if (fd < 0) {
    return Fail(
        Error(StatusCode::kResource, "shared memory: memfd_create: {}", std::strerror(errno)));
  }
  UniqueFd owner(fd);
  Status reserved = CheckCapacity(0, bytes);
  if (reserved.ok()) {
    reserved = commit == Commit::kUpFront ? ReservePart(fd, 0, bytes) : Extend(fd, bytes);
  }
  if (!reserved.ok()) return Fail(std::move(reserved));
  if (fcntl(fd, F_ADD_SEALS, F_SEAL_SHRINK) != 0) {
    return Fail(
        Error(StatusCode::kResource, "shared memory: cannot seal: {}", std::strerror(errno)));
  }
  return Attach(owner.Release(), commit);
}

Result<Segment> Segment::Attach(int fd, Commit commit) {
  Segment segment(fd, {});
  const Result<std::size_t> size = SealedSize(fd);
  if (!size) return Fail(size.error());
  Result<std::span<std::byte>> mapped = MapAt(nullptr, fd, 0, *size);
  if (!mapped) return Fail(std::move(mapped.error()));
  segment.bytes_ = *mapped;
  // Prefaulting speeds up the first collective.
  if (commit == Commit::kUpFront && *size <= kPopulateLimit) Populate(*mapped);
  return segment;
}

Result<Segment> Segment::CreatePart(int fd, std::size_t offset, std::size_t bytes) {
  if (bytes == 0 || bytes > kMaxOffset || offset > kMaxOffset - bytes) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "shared memory: invalid range of {} bytes at offset {}", bytes, offset));
  }
  if (Status status = CheckCapacity(offset, bytes); !status.ok()) return Fail(std::move(status));
  return CreateSparsePart(fd, offset, bytes);
}

Result<Segment> Segment::CreateSparsePart(int fd, std::size_t offset, std::size_t bytes) {
  Status status = CheckFileSize(offset, bytes);
  if (status.ok()) status = Extend(fd, offset + bytes);
  if (!status.ok()) return Fail(std::move(status));
  return AttachPart(fd, offset, bytes);
}

Result<Segment> Segment::AttachPart(int fd, std::size_t offset, std::size_t bytes) {
  const Result<std::size_t> size = SealedSize(fd);
  if (!size) return Fail(size.error());
  if (bytes == 0 || bytes > *size || offset > *size - bytes) {
    return Fail(Error(StatusCode::kInternal,
                      "shared memory: {} bytes at offset {} exceed the segment size of {} bytes",
                      bytes, offset, *size));
  }
  Result<std::span<std::byte>> mapped = MapAt(nullptr, fd, offset, bytes);
  if (!mapped) return Fail(std::move(mapped.error()));
  return Segment(-1, *mapped);
}

Status Segment::CheckCapacity(std::size_t offset, std::size_t bytes) {
  if (const std::size_t available = AvailableMemory(); bytes > available) {
    return Error(
        StatusCode::kResource,
        "shared memory: need {:.1f} MiB, have {:.1f} MiB: out of memory. Free memory, raise the "
        "container's limit, or lower HORA_WINDOW_BYTES",
        static_cast<double>(bytes) / kMiB, static_cast<double>(available) / kMiB);
  }
  return CheckFileSize(offset, bytes);
}

Result<Segment> Segment::MapPart(int fd, std::size_t offset, std::size_t bytes) {
  const bool large = bytes >= kHugePage;
  Result<std::span<std::byte>> mapped =
      MapAt(large ? FindHugePageAddress(offset, bytes) : nullptr, fd, offset, bytes);
  if (!mapped) return Fail(std::move(mapped.error()));
  if (large) madvise(mapped->data(), bytes, MADV_HUGEPAGE);
  return Segment(-1, *mapped);
}

Status Segment::ReservePart(int fd, std::size_t offset, std::size_t bytes) {
  for (std::size_t done = 0; done < bytes;) {
    const std::size_t chunk = std::min(kReserveChunkBytes, bytes - done);
    const int error =
        posix_fallocate(fd, static_cast<off_t>(offset + done), static_cast<off_t>(chunk));
    if (error == EINTR) continue;
    if (error != 0) {
      return Error(StatusCode::kResource,
                   "shared memory: need {:.1f} MiB, got {:.1f} MiB: {}. Free memory or lower "
                   "HORA_WINDOW_BYTES",
                   static_cast<double>(bytes) / kMiB, static_cast<double>(done) / kMiB,
                   std::strerror(error));
    }
    done += chunk;
  }
  return Status::Ok();
}

void Segment::Populate([[maybe_unused]] std::span<std::byte> bytes) {
#ifdef MADV_POPULATE_WRITE
  madvise(bytes.data(), bytes.size(), MADV_POPULATE_WRITE);
#endif
}

// gVisor, for example, cannot punch holes.
bool Segment::FreePart(int fd, std::size_t offset, std::size_t bytes) {
  return fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, static_cast<off_t>(offset),
                   static_cast<off_t>(bytes)) == 0;
}

Segment::Segment(Segment&& other) noexcept
    : fd_(std::exchange(other.fd_, -1)), bytes_(std::exchange(other.bytes_, {})) {}

Segment& Segment::operator=(Segment&& other) noexcept {
  std::swap(fd_, other.fd_);
  std::swap(bytes_, other.bytes_);
  return *this;
}

Segment::~Segment() {
  if (!bytes_.empty()) munmap(bytes_.data(), bytes_.size());
  if (fd_ >= 0) close(fd_);
}

}  // namespace hora
