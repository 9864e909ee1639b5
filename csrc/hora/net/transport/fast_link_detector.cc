#include "hora/net/transport/fast_link_detector.h"

#include <utility>

namespace hora {

void FastLinkDetector::ContinueBurst(bool is_socket_full,
                                     const std::function<std::size_t()>& undelivered_bytes) {
  if (is_fast()) return;
  if (is_socket_full) {
    // A socket that stays full counts once.
    if (std::exchange(sent_bytes_, 0) > 0 && lead_ > 0) --lead_;
    return;
  }
  // The queues of a slow network also take a burst without blocking, but they deliver little of it.
  if (sent_bytes_ < sample_bytes_ || undelivered_bytes() > sent_bytes_ / 4) return;
  sent_bytes_ = 0;
  ++lead_;
}

}  // namespace hora
