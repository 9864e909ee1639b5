// What messages to and from one other rank travel in.
#pragma once

#include <cstddef>
#include <span>

#include "hora/base/result.h"

namespace hora {

// Bytes each way, in order, exactly once. Nothing blocks. One thread at a time; any thread may ask
// the const members meanwhile, which are cheap. An error is final.
class MessageStream {
 public:
  virtual ~MessageStream() = default;

  // How many bytes were taken, of `head` first and then of `body`; 0: not now.
  virtual Result<std::size_t> Write(std::span<const std::byte> head,
                                    std::span<const std::byte> body) = 0;
  // True when nothing that was taken has yet to leave this process.
  virtual Result<bool> Flush() = 0;
  // How many bytes were delivered; 0: none are there.
  virtual Result<std::size_t> Read(std::span<std::byte> into) = 0;

  virtual bool can_write() const = 0;  // Write or Flush would move something
  virtual bool can_read() const = 0;
  // The other rank takes nothing more, and what it has sent is all that comes.
  virtual bool has_left() const = 0;

  // Whoever is about to sleep wants to be woken, once, when the other rank sends something.
  virtual void Arm() {}
  // This rank leaves.
  virtual void Close() {}
};

}  // namespace hora
