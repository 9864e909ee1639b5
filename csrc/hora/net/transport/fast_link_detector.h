// Decides whether a link carries data as fast as one thread can send it.
#pragma once

#include <cstddef>
#include <functional>

namespace hora {

// A *burst* lasts while the link has data that waits for a connection. A sample of `sample_bytes`
// within one burst succeeds if no socket fills, and the peer's host has acknowledged three quarters
// of it. A slow network also succeeds now and then, when the thread has waited for a core. The link
// is therefore fast only once the successful samples outnumber those that filled a socket by
// `required_lead`. It then stays fast. All sizes are bytes on the wire. Does no I/O and uses no
// clock. Not thread-safe.
class FastLinkDetector {
 public:
  FastLinkDetector(std::size_t sample_bytes, int required_lead)
      : sample_bytes_(sample_bytes), required_lead_(required_lead) {}

  // Counts bytes that the sockets have accepted.
  void AddSentBytes(std::size_t bytes) { sent_bytes_ += bytes; }
  // Call whenever the link has more to send. `undelivered_bytes` returns what the peer's host has
  // yet to acknowledge, and is called only for a complete sample.
  void ContinueBurst(bool is_socket_full, const std::function<std::size_t()>& undelivered_bytes);
  void EndBurst() { sent_bytes_ = 0; }

  bool is_fast() const { return lead_ >= required_lead_; }

 private:
  const std::size_t sample_bytes_;
  const int required_lead_;
  std::size_t sent_bytes_ = 0;  // of the current sample
  int lead_ = 0;
};

}  // namespace hora
