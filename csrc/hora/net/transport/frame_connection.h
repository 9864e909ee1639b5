// Moves frames over one channel.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "hora/net/secure/channel.h"
#include "hora/net/socket/fixed_buffer.h"
#include "hora/net/transport/frame.h"
#include "hora/net/transport/message_receiver.h"
#include "hora/net/transport/message_sender.h"

namespace hora {

// Headers and short segments pass through a buffer. Long segments move directly between the channel
// and the caller's memory. No call blocks. Not thread-safe, but Transfer uses nothing that another
// connection uses, so several connections can transfer at the same time.
class FrameConnection {
 public:
  explicit FrameConnection(Channel channel) : channel_(std::move(channel)) {}

  const Channel& channel() const { return channel_; }

  void HandleEvents(std::uint32_t epoll_events);
  std::uint32_t WantedEvents() const;
  // Selects the memory for Transfer. Returns false if Transfer would do nothing.
  bool PrepareTransfer();
  bool is_bulk() const { return !direct_out_.empty() || !direct_in_.empty(); }  // once prepared
  void Transfer();
  std::size_t transferred() const { return transferred_; }  // by the last Transfer

  // Output. New frames may be added only to an idle connection, all at once and with a chunk last.
  bool is_writable() const { return !is_blocked_ && !has_write_failed_; }
  bool has_output() const { return !out_.empty() || !direct_out_.empty(); }
  bool is_idle() const { return is_writable() && !has_output() && chunk_.message == nullptr; }
  FixedBuffer& out() { return out_; }
  void Append(const TransportFrame& frame) { out_.Append(EncodeTransportFrame(frame)); }
  void AppendChunk(OutgoingChunk chunk);
  // Takes more of the current chunk. Returns the chunk once its memory is no longer needed.
  std::optional<OutgoingChunk> AdvanceChunk();
  // Copies the rest of the current chunk if its message is canceled, because a frame must be whole.
  void DetachCanceledChunk();

  // Input.
  const Status& read_error() const { return read_error_; }
  bool TakeHasReceived() { return std::exchange(has_received_, false); }
  bool is_reading() const { return is_reading_; }
  void SetReading(bool is_reading);
  // Returns the next header if it has arrived, and no payload precedes it.
  std::optional<std::span<const std::byte, kFrameHeaderBytes>> PeekHeader() const;
  void DropHeader(bool expects_chunk);
  // Declares that `bytes` bytes for `message` follow. A null message discards them.
  void ExpectPayload(std::shared_ptr<IncomingMessage> message, std::size_t offset,
                     std::size_t bytes);
  // Stores the payload that has arrived, and reports it to `receiver` once it is complete.
  void AdvancePayload(MessageReceiver& receiver);

 private:
  struct Payload {
    std::shared_ptr<IncomingMessage> message;
    std::size_t bytes = 0;  // zero if no payload is expected
    std::size_t offset = 0;
    std::size_t left = 0;

    bool is_wanted() const { return message != nullptr && !message->into.empty(); }
  };

  Result<bool> Write();  // returns false if the socket is full
  void Read();
  void SkipPayload(std::size_t bytes);

  Channel channel_;
  std::size_t transferred_ = 0;

  FixedBuffer out_{kFrameBufferBytes};
  std::span<const std::byte> direct_out_;  // follows out_
  OutgoingChunk chunk_;
  std::size_t chunk_taken_ = 0;  // bytes that have been added to out_ or direct_out_
  std::vector<std::byte> detached_;
  bool is_blocked_ = false;
  bool needs_flush_ = false;
  bool has_write_failed_ = false;

  FixedBuffer in_{kFrameBufferBytes + kFrameHeaderBytes};
  std::span<std::byte> direct_in_;  // replaces in_ for one Transfer
  std::size_t direct_received_ = 0;
  Payload payload_;
  bool expects_chunk_ = false;
  bool is_reading_ = true;
  bool is_readable_ = true;
  bool has_received_ = false;
  Status read_error_;
};

}  // namespace hora
