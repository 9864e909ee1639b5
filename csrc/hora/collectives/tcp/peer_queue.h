// The pending sends to, or the pending receives from, one peer.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <vector>

namespace hora {

// A FIFO of memory segments. Consecutive small segments are coalesced in a fixed-size buffer, so
// that a batch of many small tensors needs few system calls. Reuses its memory. Not thread-safe.
class PeerQueue {
 public:
  void Push(std::span<std::byte> segment) {
    if (segment.empty()) return;
    segments_.push_back(segment);
    queued_ += segment.size();
  }

  std::uint64_t queued() const { return queued_; }  // since Restart
  std::uint64_t moved() const { return moved_; }
  bool idle() const { return moved_ == queued_; }

  // Empties the queue and resets the counters.
  void Restart() {
    queued_ = moved_ = 0;
    Clear();
  }

  // Returns the next bytes to send. They stay at the front until Sent consumes them.
  std::span<const std::byte> NextToSend() {
    if (!buffered_.empty()) return buffered_;
    const std::span<std::byte> first = First();
    if (!ShouldCoalesce(first)) return first;
    buffered_ = Scratch();
    std::size_t at = 0;
    for (std::size_t i = head_; i < segments_.size() && at < buffered_.size(); ++i) {
      const auto segment = i == head_ ? first : segments_[i];
      const std::size_t count = std::min(segment.size(), buffered_.size() - at);
      std::memcpy(buffered_.data() + at, segment.data(), count);
      at += count;
    }
    buffered_ = buffered_.first(at);
    return buffered_;
  }
  void Sent(std::size_t count) {
    if (!buffered_.empty()) buffered_ = buffered_.subspan(count);
    Advance(count);
  }

  // Returns the buffer for the next incoming bytes.
  std::span<std::byte> NextToReceive() {
    const std::span<std::byte> first = First();
    if (!ShouldCoalesce(first)) return first;
    const std::span<std::byte> scratch = Scratch();
    return scratch.first(
        static_cast<std::size_t>(std::min<std::uint64_t>(scratch.size(), queued_ - moved_)));
  }
  void Received(std::span<const std::byte> bytes) {
    if (ShouldCoalesce(First())) {
      while (!bytes.empty()) {
        const std::span<std::byte> segment = First();
        const auto part = bytes.first(std::min(bytes.size(), segment.size()));
        std::memcpy(segment.data(), part.data(), part.size());
        bytes = bytes.subspan(part.size());
        Advance(part.size());
      }
      return;
    }
    Advance(bytes.size());
  }

 private:
  static constexpr std::size_t kSmallSegmentBytes = 16u << 10;
  static constexpr std::size_t kBufferBytes = 64u << 10;

  std::span<std::byte> First() const { return segments_[head_].subspan(offset_); }
  // The last segment is never coalesced, even if it is small.
  bool ShouldCoalesce(std::span<const std::byte> first) const {
    return first.size() < kSmallSegmentBytes && head_ + 1 < segments_.size();
  }
  std::span<std::byte> Scratch() {
    if (buffer_.empty()) buffer_.resize(kBufferBytes);
    return buffer_;
  }

  void Advance(std::size_t count) {
    moved_ += count;
    while (count > 0) {
      const std::size_t consumed = std::min(count, First().size());
      offset_ += consumed;
      count -= consumed;
      if (offset_ < segments_[head_].size()) continue;
      offset_ = 0;
      if (++head_ == segments_.size()) Clear();
    }
  }
  void Clear() {
    segments_.clear();
    head_ = offset_ = 0;
  }

  std::vector<std::span<std::byte>> segments_;
  std::size_t head_ = 0;    // index of the first incomplete segment
  std::size_t offset_ = 0;  // bytes of that segment already transferred
  std::vector<std::byte> buffer_;
  std::span<std::byte> buffered_;  // coalesced bytes that have not been sent yet
  std::uint64_t queued_ = 0;
  std::uint64_t moved_ = 0;
};

}  // namespace hora
