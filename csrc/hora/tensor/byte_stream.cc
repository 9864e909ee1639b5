#include "hora/tensor/byte_stream.h"

#include <algorithm>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/copy_bytes.h"

namespace hora {

ByteStream::ByteStream(std::vector<std::span<std::byte>> segments)
    : segments_(std::move(segments)) {
  for (const auto& segment : segments_) size_ += segment.size();
}

void ByteStream::Gather(std::size_t offset, std::span<std::byte> to) {
  std::byte* into = to.data();
  ForEachSegment(offset, to.size(), [&into](std::span<const std::byte> segment) {
    CopyBytes(into, segment.data(), segment.size());
    into += segment.size();
  });
}

void ByteStream::Scatter(std::size_t offset, std::span<const std::byte> from) {
  const std::byte* next = from.data();
  ForEachSegment(offset, from.size(), [&next](std::span<std::byte> segment) {
    CopyBytes(segment.data(), next, segment.size());
    next += segment.size();
  });
}

std::span<std::byte> ByteStream::FirstSegment(std::size_t offset, std::size_t count) {
  Seek(offset);
  const auto segment = Current().subspan(offset - segment_begin_);
  return segment.first(std::min(count, segment.size()));
}

// Searches from the cursor in either direction, because a pipeline that looks one chunk ahead moves
// back and forth between neighboring segments.
void ByteStream::Seek(std::size_t offset) {
  Check(offset < size_, "a range must begin inside the stream");
  while (offset < segment_begin_) segment_begin_ -= segments_[--segment_].size();
  while (segment_ + 1 < segments_.size() && offset >= segment_begin_ + Current().size()) {
    AdvanceSegment();
  }
}

void ByteStream::AdvanceSegment() {
  Check(segment_ + 1 < segments_.size(), "a range must end inside the stream");
  segment_begin_ += Current().size();
  ++segment_;
}

}  // namespace hora
