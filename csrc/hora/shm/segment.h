// Anonymous shared memory (memfd). A killed process leaves nothing behind in /dev/shm.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "hora/base/result.h"

namespace hora {

// When the pages of a segment are allocated.
enum class Commit : std::uint8_t {
  kUpFront,   // at creation, so that no later access fails or takes a page fault
  kOnAccess,  // on first access, so that unused pages cost no memory
};

// Owns a mapping and its close-on-exec memfd. A "part" is a segment that maps a range of another
// segment's memfd and does not own that memfd. Move-only and thread-safe.
class Segment {
 public:
  // Returns kResource, with the needed and available sizes, if the memory is not available. The
  // memfd can grow but cannot shrink (sealed).
  static Result<Segment> Create(std::size_t bytes, Commit commit = Commit::kUpFront);
  // Takes ownership of a memfd from another process and maps it. Rejects an unsealed memfd.
  static Result<Segment> Attach(int fd, Commit commit = Commit::kUpFront);

  // Both functions map a part. The caller keeps ownership of `fd` and may close it; the part's fd()
  // is -1. `offset` must be page-aligned. CreatePart checks the available memory and grows the
  // memfd if needed; the pages are zero and are allocated on first access. AttachPart rejects a
  // range beyond the end of the memfd.
  static Result<Segment> CreatePart(int fd, std::size_t offset, std::size_t bytes);
  static Result<Segment> AttachPart(int fd, std::size_t offset, std::size_t bytes);
  // Like CreatePart, but skips the memory check, for a part of which few pages are ever accessed.
  static Result<Segment> CreateSparsePart(int fd, std::size_t offset, std::size_t bytes);
  // Returns kResource unless `bytes` of memory can be reserved at `offset`.
  static Status CheckCapacity(std::size_t offset, std::size_t bytes);
  // Reserves a range and grows the memfd if needed. Existing contents are preserved.
  static Status ReservePart(int fd, std::size_t offset, std::size_t bytes);
  // Maps a part that several processes reserve together. Aligns a large part and requests huge
  // pages for it. Accessing a range that no process has reserved yet may raise SIGBUS.
  static Result<Segment> MapPart(int fd, std::size_t offset, std::size_t bytes);
  // Releases the memory of a part, whose mappings then read zeros. False if the kernel cannot.
  static bool FreePart(int fd, std::size_t offset, std::size_t bytes);

  Segment(Segment&& other) noexcept;
  Segment& operator=(Segment&& other) noexcept;
  ~Segment();

  // Prefaults whole pages of a mapping. Older kernels ignore this hint.
  static void Populate(std::span<std::byte> bytes);

  std::span<std::byte> bytes() const { return bytes_; }
  int fd() const { return fd_; }

 private:
  Segment(int fd, std::span<std::byte> bytes) : fd_(fd), bytes_(bytes) {}

  int fd_ = -1;
  std::span<std::byte> bytes_;
};

}  // namespace hora
