// The size limit and the send buffer of control frames.
#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "hora/base/status.h"
#include "hora/net/framing.h"
#include "hora/wire/limits.h"

namespace hora {

static_assert(kMaxFrameBytes <= 0xffffffffu);

// Returns a reader for the frames that the global rank `neighbor` sends.
FrameReader MakeControlFrameReader(int neighbor);

Status FrameTooLargeError(std::span<const std::byte> frame, int neighbor);

// Returns kResource if `frame` is too large to send to the global rank `neighbor`.
inline Status CheckFrame(std::span<const std::byte> frame, int neighbor) {
  return frame.size() <= kMaxFrameBytes ? Status::Ok() : FrameTooLargeError(frame, neighbor);
}

// A queue of the bytes that the transport has not accepted yet. Reuses its memory. Not thread-safe.
class UnsentBytes {
 public:
  bool empty() const { return head_ == bytes_.size(); }
  std::span<const std::byte> bytes() const { return std::span(bytes_).subspan(head_); }

  void Append(std::span<const std::byte> bytes);
  void Drop(std::size_t sent);  // removes the first `sent` bytes

 private:
  std::vector<std::byte> bytes_;  // the queue starts at head_
  std::size_t head_ = 0;
};

}  // namespace hora
