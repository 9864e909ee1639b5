// The blocks of a chunk whose bits are all zero, and which the transport therefore does not send.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

#include "hora/tensor/byte_stream.h"

namespace hora {

// Divides a chunk into at most kMaxBlocks blocks of equal size, except for the last, and has one
// bit for each. The bits fit into the chunk's header, so a chunk without zeros is no larger for
// them. The payload consists of the other blocks, in order. For example:
//
//   chunk    | A | 0 | 0 | B | C | 0 |     mask 0b100110
//   payload  | A | B | C |                 two runs: A, and B C
//
// A value type.
class ZeroBlocks {
 public:
  using Mask = std::array<std::uint64_t, 3>;
  static constexpr std::size_t kMaxBlocks = 8 * sizeof(Mask);
  static constexpr std::size_t kMinBlockBytes = 256;

  // Consecutive blocks that are all sent or all omitted. The offset is relative to the chunk.
  struct Run {
    std::size_t offset = 0;
    std::size_t bytes = 0;

    std::size_t end() const { return offset + bytes; }
  };

  ZeroBlocks() = default;
  explicit ZeroBlocks(std::size_t chunk_bytes, const Mask& mask = {});
  // Scans a chunk of at most kChunkBytes. Reads only the first bytes of a block without zeros.
  static ZeroBlocks Find(ByteStream& stream, std::size_t offset, std::size_t chunk_bytes);

  const Mask& mask() const { return mask_; }
  // Returns false if the mask has a bit beyond the last block. The methods below require true.
  bool is_valid() const { return NextBlock(blocks_, true, kMaxBlocks) == kMaxBlocks; }
  std::size_t chunk_bytes() const { return chunk_bytes_; }
  std::size_t payload_bytes() const;

  // These methods return the first run that begins at or after `offset`, which is zero or the end
  // of a run. The result is empty if there is none.
  Run NextSent(std::size_t offset) const { return NextRun(offset, false); }
  Run NextOmitted(std::size_t offset) const { return NextRun(offset, true); }

  // Calls visit(span) for each contiguous segment of the payload. The chunk begins at `offset`.
  template <class Visit>
  void ForEachSentSegment(ByteStream& stream, std::size_t offset, Visit&& visit) const {
    for (Run run = NextSent(0); run.bytes > 0; run = NextSent(run.end())) {
      stream.ForEachSegment(offset + run.offset, run.bytes, visit);
    }
  }
  // Writes the omitted blocks of the chunk that begins at `offset`.
  void Restore(ByteStream& stream, std::size_t offset) const;

 private:
  // Returns the first block in [block, end) whose bit is `is_zero`, or `end`.
  std::size_t NextBlock(std::size_t block, bool is_zero, std::size_t end) const;
  Run NextRun(std::size_t offset, bool is_zero) const;

  std::size_t chunk_bytes_ = 0;
  std::size_t block_bytes_ = kMinBlockBytes;
  std::size_t blocks_ = 0;
  Mask mask_{};
};

}  // namespace hora
