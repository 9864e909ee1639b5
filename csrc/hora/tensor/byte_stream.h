// A list of buffers accessed as one stream of bytes. Collectives use it to read and write a fused
// batch of tensors without first copying the batch into a staging buffer.
#pragma once

#include <cstddef>
#include <span>
#include <vector>

namespace hora {

// A value type that does not own the buffers. A cursor remembers the last segment, so access is
// fastest at ascending offsets. Not thread-safe.
class ByteStream {
 public:
  ByteStream() = default;
  explicit ByteStream(std::vector<std::span<std::byte>> segments);

  std::size_t size() const { return size_; }
  bool empty() const { return size_ == 0; }

  // Copies stream bytes [offset, offset + to.size()) into `to`. The range must be in bounds.
  void Gather(std::size_t offset, std::span<std::byte> to);
  // Copies `from` over stream bytes [offset, offset + from.size()).
  void Scatter(std::size_t offset, std::span<const std::byte> from);

  // Returns the longest contiguous prefix of the non-empty range [offset, offset + count).
  std::span<std::byte> FirstSegment(std::size_t offset, std::size_t count);

  // Calls visit(span) for each contiguous segment of [offset, offset + count), in order.
  template <class Visit>
  void ForEachSegment(std::size_t offset, std::size_t count, Visit&& visit) {
    if (count == 0) return;
    Seek(offset);
    std::size_t inside = offset - segment_begin_;
    for (;; AdvanceSegment(), inside = 0) {
      const auto rest = Current().subspan(inside);
      const auto part = rest.first(count < rest.size() ? count : rest.size());
      if (!part.empty()) visit(part);
      count -= part.size();
      if (count == 0) break;
    }
  }

 private:
  void Seek(std::size_t offset);
  void AdvanceSegment();
  std::span<std::byte> Current() const { return segments_[segment_]; }

  std::vector<std::span<std::byte>> segments_;
  std::size_t size_ = 0;
  std::size_t segment_ = 0;        // the cursor: index of the current segment
  std::size_t segment_begin_ = 0;  // stream offset of the current segment
};

}  // namespace hora
