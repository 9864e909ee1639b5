#include "hora/shm/byte_ring.h"

#include <algorithm>

#include "hora/base/copy_bytes.h"

namespace hora {

static_assert(std::atomic<std::uint64_t>::is_always_lock_free);

// Returns false if the ring is corrupt.
bool ByteRing::LoadPositions() {
  if (broken_) return false;
  // Only this side changes one of the two positions, so two separate loads are consistent.
  const std::uint64_t read = state_->read.load();
  const std::uint64_t written = state_->written.load();
  if (written < written_ || read < read_ || written < read || written - read > storage_.size()) {
    broken_ = true;
    return false;
  }
  written_ = written;
  read_ = read;
  return true;
}

// Uses the cached read position, because loading the shared one costs both cores a cache miss.
bool ByteRing::IsKnownToFit(std::size_t bytes) const {
  return !broken_ && written_ != 0 && written_ == state_->written.load() &&
         written_ - read_ + bytes <= storage_.size();
}

void ByteRing::CopyIn(std::uint64_t position, std::span<const std::byte> from) {
  const std::size_t offset = position & (storage_.size() - 1);
  const std::size_t first = std::min(from.size(), storage_.size() - offset);
  CopyBytes(storage_.data() + offset, from.data(), first);
  CopyBytes(storage_.data(), from.data() + first, from.size() - first);
}

std::size_t ByteRing::Write(std::span<const std::byte> head, std::span<const std::byte> body) {
  if (!IsKnownToFit(head.size() + body.size()) && !LoadPositions()) return 0;
  const std::size_t free_bytes = storage_.size() - (written_ - read_);
  const std::size_t from_head = std::min(free_bytes, head.size());
  const std::size_t from_body = std::min(free_bytes - from_head, body.size());
  const std::size_t count = from_head + from_body;
  if (count == 0) return 0;
  CopyIn(written_, head.first(from_head));
  CopyIn(written_ + from_head, body.first(from_body));
  written_ += count;
  state_->written.store(written_);  // seq_cst, as Doorbell requires
  return count;
}

std::size_t ByteRing::Read(std::span<std::byte> to) {
  writer_may_wait_ = false;
  if (!LoadPositions()) return 0;
  const std::size_t count = std::min<std::size_t>(written_ - read_, to.size());
  if (count == 0) return 0;
  const std::size_t offset = read_ & (storage_.size() - 1);
  const std::size_t first = std::min(count, storage_.size() - offset);
  CopyBytes(to.data(), storage_.data() + offset, first);
  CopyBytes(to.data() + first, storage_.data(), count - first);
  const std::uint64_t read_before = read_;
  read_ += count;
  state_->read.store(read_);
  // A writer that filled the ring before it saw this store may be asleep; a later writer sees the
  // free space. Both sides use seq_cst, so one of the two cases always applies.
  writer_may_wait_ = state_->written.load() - read_before >= storage_.size();
  return count;
}

}  // namespace hora
