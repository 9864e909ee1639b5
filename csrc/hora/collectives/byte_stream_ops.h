// Sizes, contiguity checks, pairwise iteration and copies for ByteStreams.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "hora/base/copy_bytes.h"
#include "hora/tensor/byte_stream.h"

namespace hora {

inline std::size_t TotalBytes(const std::vector<ByteStream>& streams) {
  std::size_t bytes = 0;
  for (const ByteStream& stream : streams) bytes += stream.size();
  return bytes;
}

// Returns the address of [offset, offset + count) if that range is non-empty, contiguous and
// aligned to `alignment`; otherwise null.
inline std::byte* ContiguousDataOrNull(ByteStream& stream, std::size_t offset, std::size_t count,
                                       std::size_t alignment = 1) {
  if (count == 0) return nullptr;
  const std::span<std::byte> segment = stream.FirstSegment(offset, count);
  const bool aligned = reinterpret_cast<std::uintptr_t>(segment.data()) % alignment == 0;
  return segment.size() == count && aligned ? segment.data() : nullptr;
}

// Returns the address of the first stream if all streams are adjacent in memory; otherwise null.
inline std::byte* AdjacentDataOrNull(std::vector<ByteStream>& streams) {
  std::byte* begin = nullptr;
  std::size_t end = 0;
  for (ByteStream& stream : streams) {
    if (stream.empty()) continue;
    std::byte* const segment = ContiguousDataOrNull(stream, 0, stream.size());
    if (segment == nullptr || (begin != nullptr && segment != begin + end)) return nullptr;
    if (begin == nullptr) begin = segment;
    end += stream.size();
  }
  return begin;
}

// Calls visit(from, to, bytes) for each part of the range that is contiguous in both streams.
template <class Visit>
void ForEachSegmentPair(ByteStream& from, ByteStream& to, std::size_t offset, std::size_t count,
                        Visit&& visit) {
  if (count == 0) return;  // `offset` may then be the end of the streams
  to.ForEachSegment(offset, count, [&](std::span<std::byte> target) {
    std::byte* into = target.data();
    from.ForEachSegment(offset, target.size(), [&](std::span<std::byte> source) {
      visit(source.data(), into, source.size());
      into += source.size();
    });
    offset += target.size();
  });
}

// Copies [offset, offset + count) between two local streams, skipping the parts that alias.
inline void CopySegments(ByteStream& from, ByteStream& to, std::size_t offset, std::size_t count) {
  ForEachSegmentPair(from, to, offset, count,
                     [](std::byte* source, std::byte* target, std::size_t bytes) {
                       if (source != target) CopyBytes(target, source, bytes);
                     });
}

}  // namespace hora
