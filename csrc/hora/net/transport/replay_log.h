// The bytes of a connection that its peer has not acknowledged.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <optional>
#include <span>
#include <vector>

#include "hora/net/socket/fixed_buffer.h"
#include "hora/net/transport/frame.h"

namespace hora {

// The free blocks of all connections of a transport. Returns the most recently used one first,
// because it is probably still cached. Not thread-safe.
class BlockPool {
 public:
  FixedBuffer Take(std::size_t bytes);  // of at most kChunkBytes
  void Return(FixedBuffer block);

 private:
  std::array<std::vector<FixedBuffer>, 2> free_;  // for frames, and for chunks
};

// A reset discards the bytes in both kernels, after their sends have completed. The log therefore
// keeps the bytes until the peer has processed them, as a copy or by borrowing the sender's memory.
// A *position* counts the bytes since the first connection. The pool must outlive the log. Not
// thread-safe.
class ReplayLog {
 public:
  explicit ReplayLog(BlockPool& pool) : pool_(pool) {}

  // Returns contiguous space for at most kChunkBytes, which the caller fills before it is sent.
  std::span<std::byte> Append(std::size_t bytes);
  // Append in two steps, for a caller that learns the size while it fills the space. Commit takes a
  // non-empty prefix of the space, and must be the next call.
  std::span<std::byte> Reserve(std::size_t bytes);
  void Commit(std::size_t bytes);
  // Appends the contents of a block from the pool.
  void AppendBlock(FixedBuffer block);
  // Appends a header, and returns the space for a payload of at most kMaxInlineBytes.
  std::span<std::byte> Append(const TransportFrame& frame, std::size_t payload_bytes = 0);
  // Appends at most kChunkBytes without a copy. They must stay valid until CopyBorrowed.
  void AppendBorrowed(std::span<const std::byte> bytes, std::uint64_t context,
                      std::uint64_t operation);
  // Copies the unacknowledged bytes that are borrowed from `context` and `operation`. An empty
  // argument matches all.
  void CopyBorrowed(std::optional<std::uint64_t> context, std::optional<std::uint64_t> operation);

  std::uint64_t acknowledged() const { return acknowledged_; }
  std::uint64_t unsent() const { return end_ - sent_; }
  // Appends the unsent bytes to `segments`. Appending to the log does not move them, and
  // CopyBorrowed moves only those for which HasUnsentBorrowed is true.
  void ListUnsent(std::vector<std::span<const std::byte>>& segments) const;
  bool HasUnsentBorrowed(std::uint64_t context, std::optional<std::uint64_t> operation) const;
  void MarkSent(std::size_t bytes) { sent_ += bytes; }

  // These methods return false unless `position` has been sent and not passed by an
  // acknowledgment.
  bool Acknowledge(std::uint64_t position);  // frees the bytes before `position`
  bool Rewind(std::uint64_t position);       // also sends the later bytes again

 private:
  struct Block {
    std::optional<FixedBuffer> copy;
    // These apply while there is no copy.
    std::span<const std::byte> borrowed;
    std::uint64_t context = 0;
    std::uint64_t operation = 0;

    std::span<const std::byte> held() const { return copy ? copy->held() : borrowed; }
    bool Borrows(std::optional<std::uint64_t> from_context,
                 std::optional<std::uint64_t> from_operation) const {
      return !copy && from_context.value_or(context) == context &&
             from_operation.value_or(operation) == operation;
    }
  };

  BlockPool& pool_;
  std::deque<Block> blocks_;
  std::uint64_t begin_ = 0;  // of the first block
  std::uint64_t acknowledged_ = 0;
  std::uint64_t sent_ = 0;
  std::uint64_t end_ = 0;
};

}  // namespace hora
