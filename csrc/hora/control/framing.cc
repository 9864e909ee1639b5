#include "hora/control/framing.h"

#include "hora/base/format.h"

namespace hora {

FrameReader MakeControlFrameReader(int neighbor) {
  return {kMaxFrameBytes, fmt::format("rank {} sent a control message", neighbor)};
}

Status FrameTooLargeError(std::span<const std::byte> frame, int neighbor) {
  return Error(StatusCode::kResource,
               "a control message of {} bytes to rank {} is too large; at most {} are allowed",
               frame.size(), neighbor, kMaxFrameBytes);
}

void UnsentBytes::Append(std::span<const std::byte> bytes) {
  // A compaction moves fewer bytes than were sent since the previous one, so its cost is amortized.
  if (head_ > bytes_.size() / 2) {
    bytes_.erase(bytes_.begin(), bytes_.begin() + static_cast<std::ptrdiff_t>(head_));
    head_ = 0;
  }
  bytes_.insert(bytes_.end(), bytes.begin(), bytes.end());
}

void UnsentBytes::Drop(std::size_t sent) {
  head_ += sent;
  if (!empty()) return;
  bytes_.clear();
  head_ = 0;
}

}  // namespace hora
