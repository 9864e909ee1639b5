// The transport interface for point-to-point messages with one peer.
#pragma once

#include <cstddef>
#include <span>

#include "hora/base/result.h"

namespace hora {

// A reliable, ordered, non-blocking byte stream in both directions. The const methods are cheap and
// thread-safe; the others need external synchronization. Errors are permanent.
class MessageStream {
 public:
  virtual ~MessageStream() = default;

  // Writes `head`, then `body`. Returns the number of bytes accepted; 0 if the stream is full.
  virtual Result<std::size_t> Write(std::span<const std::byte> head,
                                    std::span<const std::byte> body) = 0;
  // Returns true once all accepted bytes have left this process.
  virtual Result<bool> Flush() = 0;
  // Returns the number of bytes read; 0 if none are available.
  virtual Result<std::size_t> Read(std::span<std::byte> into) = 0;

  virtual bool can_write() const = 0;  // whether Write or Flush would make progress
  virtual bool can_read() const = 0;
  // Returns whether the peer has closed its end. Bytes that it already sent can still be read.
  virtual bool has_left() const = 0;

  // Closes this rank's end.
  virtual void Close() {}
};

}  // namespace hora
