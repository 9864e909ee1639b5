// A single-producer single-consumer ring of bytes in shared memory.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <span>

namespace hora {

// The shared state, initially all zeros. The 64-bit positions only increase and never wrap.
struct ByteRingState {
  alignas(64) std::atomic<std::uint64_t> written;
  std::atomic<std::uint32_t> closed;  // set by the writer
  alignas(64) std::atomic<std::uint64_t> read;
};

// A view of one ring. One process calls Write and another calls Read, each from one thread at a
// time; any thread may call empty() and full(). No call blocks or wakes the peer: the caller must
// ring the peer's doorbell.
//
// Positions read from shared memory are validated. If the peer corrupts them, broken() becomes true
// and no more bytes are transferred.
class ByteRing {
 public:
  // `storage.size()` is a power of two.
  ByteRing(ByteRingState& state, std::span<std::byte> storage)
      : state_(&state), storage_(storage) {}

  // Publishes as much of `head` and then `body` as fits, with one store. Returns the byte count.
  std::size_t Write(std::span<const std::byte> head, std::span<const std::byte> body = {});
  std::size_t Read(std::span<std::byte> to);  // returns the byte count; 0 if the ring is empty

  // If the ring has data, prefetches its first cache lines, which the caller usually reads next.
  bool empty() const {
    const std::uint64_t read = state_->read.load();
    const std::uint64_t written = state_->written.load();
    if (written == read) return true;
    for (const std::uint64_t position : {read, read + 64, written - 1}) {
      __builtin_prefetch(&storage_[std::min(position, written - 1) & (storage_.size() - 1)]);
    }
    return false;
  }
  bool full() const { return state_->written.load() - state_->read.load() >= storage_.size(); }
  bool broken() const { return broken_; }

  // Marks the end of the stream. A reader that sees closed() and then empty() has read everything.
  void Close() { state_->closed.store(1); }
  bool closed() const { return state_->closed.load() != 0; }

  // After a Read, returns true if the caller must wake a writer that may sleep on a full ring.
  bool writer_may_wait() const { return writer_may_wait_; }

 private:
  bool LoadPositions();
  bool IsKnownToFit(std::size_t bytes) const;
  void CopyIn(std::uint64_t position, std::span<const std::byte> from);

  ByteRingState* state_;
  std::span<std::byte> storage_;
  std::uint64_t written_ = 0;  // last seen positions; they must never decrease
  std::uint64_t read_ = 0;
  bool writer_may_wait_ = false;
  bool broken_ = false;
};

}  // namespace hora
