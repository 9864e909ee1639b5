// Store messages over a channel.
#pragma once

#include <cstddef>
#include <optional>

#include "hora/base/result.h"
#include "hora/membership/store/message.h"
#include "hora/net/frame_stream.h"

namespace hora {

Result<Frame> MakeStoreFrame(const StoreMessage& message);

// A stream of them. Whatever else comes is kInternal, and final.
class StoreStream : private FrameStream {
 public:
  using FrameStream::fd, FrameStream::Flush, FrameStream::is_sending, FrameStream::Send;
  using FrameStream::FrameStream;

  // The next message when it is complete; nullopt: not yet, wait until fd is readable.
  Result<std::optional<StoreMessage>> Receive();
};

}  // namespace hora
