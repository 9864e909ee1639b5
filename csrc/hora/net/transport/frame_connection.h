// Moves frames over a channel, and continues on another one if that channel breaks.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "hora/base/wait_group.h"
#include "hora/net/secure/channel.h"
#include "hora/net/socket/fixed_buffer.h"
#include "hora/net/transport/frame.h"
#include "hora/net/transport/message_receiver.h"
#include "hora/net/transport/message_sender.h"
#include "hora/net/transport/replay_log.h"

namespace hora {

// All output passes through a ReplayLog. Each end counts the bytes of the headers and the complete
// payloads that it has processed, and reports that position in kAcknowledge frames. A channel that
// replaces another begins with a kResume frame in each direction, from whose position the other end
// sends its log again. No frame is therefore lost or processed twice.
//
// A chunk that shrinks is packed into a block of the log, and unpacked from another block once it
// has been verified. Long segments of the other chunks move directly between the caller's memory
// and the channel.
//
// The transport's lock guards the connection, except during Transfer, which does the packing, the
// I/O and the cryptography. Transfer uses only the channel and the memory that BeginTransfer has
// selected, so other threads may meanwhile call every method that is not marked otherwise. No call
// waits for the peer, but those that need the channel or that memory wait for Transfer.
class FrameConnection {
 public:
  explicit FrameConnection(BlockPool& pool) : pool_(pool), log_(pool) {}
  ~FrameConnection() { io_.Wait(); }
  FrameConnection(const FrameConnection&) = delete;
  FrameConnection& operator=(const FrameConnection&) = delete;

  // Discards the previous channel. Both ends must pass the same `resumes`, which may be false only
  // for the first channel of each.
  void Attach(Channel channel, bool resumes);
  void Detach();
  const Channel* channel() const { return channel_ ? &*channel_ : nullptr; }
  bool awaits_resume() const { return awaits_resume_; }

  void HandleEvents(std::uint32_t epoll_events);
  std::uint32_t WantedEvents() const;

  // One transfer either packs a chunk, or writes the unsent output, reads once, and unpacks the
  // payload that is then complete.
  bool can_transfer() const {
    return !is_transferring_ && (packs_chunk() || can_unpack() || can_read() || can_write());
  }
  bool has_just_packed() const { return has_just_packed_; }  // in the last transfer
  bool is_bulk() const;  // whether the next transfer moves a payload
  void BeginTransfer();  // requires can_transfer()
  // Returns the number of bytes that it has moved, or 1 if it has only packed or unpacked. Call
  // once after BeginTransfer, with or without the lock. The connection may be destroyed as soon as
  // is_io_done() is true.
  std::size_t Transfer() noexcept;
  bool is_io_done() const { return io_.is_done(); }
  // Waits for Transfer, and applies its results, if a transfer has begun. Any thread may call it,
  // and must then process the input before it releases the lock.
  void EndTransfer();
  bool is_transferring() const { return is_transferring_; }  // until EndTransfer

  // Output. Chunks and announcements may be added only to an idle connection, with a chunk last.
  bool is_writable() const { return channel_ && !is_blocked_ && write_error_.ok(); }
  bool has_output() const {
    return packs_chunk() || log_.unsent() > 0 || needs_flush_ || awaits_resume_;
  }
  bool is_blocked() const { return is_blocked_; }  // whether the socket is full
  bool has_chunk() const { return chunk_.message != nullptr; }
  bool is_idle() const {
    return is_writable() && !is_transferring_ && !has_output() && !has_chunk();
  }
  ReplayLog& out() { return log_; }
  void Append(const TransportFrame& frame) { log_.Append(frame); }
  // The chunk's memory must stay valid until it has been sent, or until CopyBorrowed. If its
  // message allows borrowing, it must stay valid until CopyBorrowed.
  void AppendChunk(OutgoingChunk chunk, Packing packing);
  // Stops using the memory of the sends of `operation`, or of all sends of the context. Call before
  // MessageSender::Cancel.
  void CopyBorrowed(const TransportContext& context, std::optional<std::uint64_t> operation);
  // Returns the last chunk once the kernel has all of it.
  std::optional<OutgoingChunk> TakeSentChunk();
  // Appends a kAcknowledge frame if the peer holds enough memory for that to pay off. The limit is
  // lower if the frame shares a packet with other output, or if `is_eager` is set.
  void AcknowledgeIfDue(bool is_eager = false);

  bool TakeHasReceived() { return std::exchange(has_received_, false); }
  bool reads_payload() const { return payload_.is_expected() && !awaits_resume_; }

  // Input. These methods require that the connection is not transferring.
  const Status& read_error() const { return read_error_; }
  // Returns whether the network has caused the read error, and not the peer or corrupted data.
  bool is_reset() const { return read_error_.reason() == ErrorReason::kConnectionReset; }
  // Returns whether the read error may come from borrowed memory that has changed between the
  // peer's checksum and its send. A new channel then delivers the payload from a copy.
  bool needs_copy() const { return borrows_ && channel_->HasChecksumError(); }
  bool is_reading() const { return channel_ && is_reading_; }
  void SetReading(bool is_reading);
  // Returns the next header if it has arrived, and no payload precedes it.
  std::optional<std::span<const std::byte, kFrameHeaderBytes>> PeekHeader() const;
  void DropHeader();
  // Handles kAcknowledge and kResume. An error means that the peer has violated the protocol.
  Status HandlePosition(const TransportFrame& frame);
  // Declares that the payload of a kChunk frame for `message` follows. A null message discards it.
  void ExpectPayload(std::shared_ptr<IncomingMessage> message, const TransportFrame& chunk);
  // Stores the payload that has arrived, and reports it to `receiver` once it is complete and
  // unpacked. An error means that the peer has violated the protocol.
  Status AdvancePayload(MessageReceiver& receiver);
  // Makes epoll report the socket only once the rest of an incomplete payload has arrived, so that
  // a thread does not wake for every packet. Call after the frames of a Transfer are processed.
  void UpdateLowWatermark();

 private:
  struct Payload {
    std::shared_ptr<IncomingMessage> message;
    TransportFrame chunk{};
    std::size_t left = 0;                 // bytes that have yet to arrive
    std::optional<FixedBuffer> packed{};  // collects them, if the chunk is packed
    bool is_verified = false;
    std::optional<bool> is_valid{};  // set once the chunk has been unpacked

    void Restart();
    // Returns how many of the next bytes precede a segment that is long enough for a direct read.
    std::size_t BytesBeforeLongSegment() const;
    std::size_t size() const { return packed ? PackedBytesOf(chunk) : chunk.length; }
    // Returns where in the message the next bytes belong, if the chunk is not packed.
    std::size_t position() const { return chunk.value + chunk.length - left; }
    bool is_expected() const { return chunk.length > 0; }
    bool is_wanted() const { return message != nullptr && !message->into.empty(); }
  };

  struct PendingCopy {
    std::span<const std::byte> from;
    std::byte* to = nullptr;
  };

  // The arguments and results of the parts of a Transfer. The streams are copies, because other
  // threads move the cursor of a message's stream.
  struct ChunkPacking {
    Packing packing = Packing::kNone;
    ByteStream from;
    std::optional<FixedBuffer> block{};  // stays empty if the chunk does not shrink
    bool is_done = false;
  };
  struct Writing {
    bool is_due = false;
    std::vector<std::span<const std::byte>> segments;
    std::size_t bytes = 0;
    Result<bool> is_flushed = true;
  };
  struct Reading {
    bool is_due = false;
    std::span<std::byte> into{};
    IncomingMessage* owner = nullptr;  // of the memory that the read or the unpacking writes
    bool is_buffered = true;           // whether `into` is a part of in_
    bool expects_headers = false;
    Result<std::size_t> bytes = 0;
    ByteStream unpacks_into{};
    std::optional<bool> is_valid{};  // the result of the unpacking
  };

  bool packs_chunk() const { return packing_.has_value(); }  // whether chunk_ has yet to enter log_
  // The frames after a packed payload wait for it, and so does the error of a later read.
  bool can_unpack() const { return is_reading() && payload_.is_verified; }
  bool can_read() const { return is_reading() && is_readable_ && !payload_.is_verified; }
  bool can_write() const;
  void BeginPacking();
  void Pack();
  void EndPacking();
  void LogUnchangedChunk();
  void BeginWriting();
  void BeginReading();
  void ClaimMessage(std::size_t end);
  void MakeCopies();
  Result<bool> Write();  // returns false if the socket is full
  void ReadAndUnpack();
  void EndWriting();
  void EndReading();
  void AddToPayload(std::size_t bytes);

  // While io_ is not done, only Transfer uses *packing_, writing_, reading_, copies_, the bytes of
  // payload_.packed and the channel's records.
  WaitGroup io_;
  std::optional<ChunkPacking> packing_;
  Writing writing_;
  Reading reading_;
  bool is_transferring_ = false;
  bool has_just_packed_ = false;

  std::optional<Channel> channel_;
  bool awaits_resume_ = false;
  bool borrows_ = false;  // equal at both ends of a channel

  BlockPool& pool_;
  ReplayLog log_;
  FixedBuffer resume_frame_{kFrameHeaderBytes};  // precedes the log, and is not a part of it
  OutgoingChunk chunk_;
  std::vector<PendingCopy> copies_;  // from chunk_ to log_, which Transfer makes
  bool is_blocked_ = false;
  bool needs_flush_ = false;
  Status write_error_;

  FixedBuffer in_{kFrameBufferBytes + kFrameHeaderBytes};
  Payload payload_;
  std::uint64_t processed_ = 0;     // a position in the peer's log
  std::uint64_t acknowledged_ = 0;  // the last one that this end has reported
  std::size_t low_watermark_ = 1;   // of the socket
  std::size_t max_low_watermark_ = 1;
  bool is_reading_ = true;
  bool is_readable_ = true;
  bool has_received_ = false;
  Status read_error_;
};

}  // namespace hora
