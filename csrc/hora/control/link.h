// One edge of the control tree, which carries frames to and from one neighbor.
#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "hora/base/status.h"

namespace hora {

// Delivers frames in order, exactly once. No call blocks. Only the thread that holds the process
// set's progress lock may use a link, except for NeedsAttention.
class Link {
 public:
  virtual ~Link() = default;

  // Copies `frame`. Bytes that the transport cannot take are buffered and sent by later calls to
  // Flush. If `urgent`, wakes the neighbor even when it is idle.
  virtual Status Send(std::span<const std::byte> frame, bool urgent) = 0;

  // Sends buffered bytes. Returns true when no further call is needed to deliver them.
  virtual bool Flush() = 0;
  // Like Flush, but returns true only when the bytes would arrive even if the link were destroyed.
  virtual bool IsDrained() { return Flush(); }

  // Replaces `frame` with the next complete frame. Returns false if there is none.
  virtual bool Receive(std::vector<std::byte>& frame) = 0;

  // Returns true if Receive or Flush may make progress. Cheap and thread-safe: waiting threads poll
  // it while another thread uses the link.
  virtual bool NeedsAttention() const = 0;

  // Returns an error once the neighbor has sent an invalid frame. Nothing is received after that.
  virtual const Status& status() const = 0;
};

}  // namespace hora
