// Streams of bytes that lie in one piece of memory, and need no copy.
#pragma once

#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <vector>

#include "hora/tensor/byte_stream.h"

namespace hora {

// The bytes of [offset, offset + count) where they lie, when that is one piece of memory aligned
// to `alignment`; else null.
inline std::byte* ContiguousDataOrNull(ByteStream& stream, std::size_t offset, std::size_t count,
                             std::size_t alignment = 1) {
  if (count == 0) return nullptr;
  const std::span<std::byte> piece = stream.FirstSegment(offset, count);
  const bool aligned = reinterpret_cast<std::uintptr_t>(piece.data()) % alignment == 0;
  return piece.size() == count && aligned ? piece.data() : nullptr;
}

// The beginning of all streams when they lie one after the other in one piece of memory; else null.
inline std::byte* AdjacentDataOrNull(std::vector<ByteStream>& streams) {
  std::byte* begin = nullptr;
  std::size_t end = 0;
  for (ByteStream& stream : streams) {
    if (stream.empty()) continue;
    std::byte* const piece = ContiguousDataOrNull(stream, 0, stream.size());
    if (piece == nullptr || (begin != nullptr && piece != begin + end)) return nullptr;
    if (begin == nullptr) begin = piece;
    end += stream.size();
  }
  return begin;
}

// Calls visit(from, to, bytes) for each part of [offset, offset + count) that is whole in both.
template <class Visit>
void ForEachSegmentPair(ByteStream& from, ByteStream& to, std::size_t offset, std::size_t count,
                 Visit&& visit) {
  if (count == 0) return;  // the offset may then be the end of the streams
  to.ForEachSegment(offset, count, [&](std::span<std::byte> target) {
    std::byte* into = target.data();
    from.ForEachSegment(offset, target.size(), [&](std::span<std::byte> source) {
      visit(source.data(), into, source.size());
      into += source.size();
    });
    offset += target.size();
  });
}

// Copies between this rank's own streams; nothing to do where they are the same memory.
inline void CopySegments(ByteStream& from, ByteStream& to, std::size_t offset, std::size_t count) {
  ForEachSegmentPair(from, to, offset, count, [](std::byte* source, std::byte* target, std::size_t bytes) {
    if (source != target) std::memcpy(target, source, bytes);
  });
}

}  // namespace hora
