// Example of a repair, with positions in bytes. A has sent 1,000 bytes, and B has acknowledged 300,
// so the log of A holds [300, 1000). B has processed 600, and has half of the payload [600, 800).
//
//   1. The network resets the connection. Both kernels discard their buffers.
//   2. Both ends call Detach. B forgets the incomplete payload, whose checksum it cannot verify.
//   3. PeerLink dials again, and both ends call Attach. Each sends kResume with the position that
//      it has processed, and sends nothing else until it has the other's. B's position is 600.
//   4. A rewinds its log to 600, and sends [600, 1000) again. B stores the whole payload.
//
// The direction from B to A is repaired in the same way. If the new channel breaks too, the steps
// repeat. The layers above notice only a delay.
//
// Without TLS, the CRC and the kernel both read a borrowed tensor. If the program modifies it in
// between, the receiver finds a checksum error, and repairs the connection as after a reset. Only
// the first channel of such a connection borrows, so a later checksum error is the network's fault.
#include "hora/net/transport/frame_connection.h"

#include <sys/epoll.h>
#include <sys/socket.h>

#include <algorithm>
#include <cstring>

#include "hora/base/format.h"
#include "hora/net/socket/tcp_socket.h"

namespace hora {
namespace {

// Copying a shorter segment costs less than a system call for it.
constexpr std::size_t kMinDirectBytes = 32u << 10;
// Fewer bytes than this arrive in so few packets that a low watermark would save no wakeup.
constexpr std::size_t kMinLowWatermarkBytes = 8u << 10;
// The peer keeps these many bytes until an acknowledgment shares a packet, or is sent on its own.
constexpr std::uint64_t kSharedAcknowledgmentBytes = 32u << 10;
constexpr std::uint64_t kSeparateAcknowledgmentBytes = 3 * kChunkBytes;

ByteStream RangeOfStream(ByteStream& stream, std::size_t offset, std::size_t bytes) {
  std::vector<std::span<std::byte>> segments;
  stream.ForEachSegment(offset, bytes,
                        [&](std::span<std::byte> each) { segments.push_back(each); });
  return ByteStream(std::move(segments));
}

}  // namespace

void FrameConnection::Attach(Channel channel, bool resumes) {
  Detach();
  channel_.emplace(std::move(channel));
  max_low_watermark_ = MaxLowWatermark(channel_->fd());
  awaits_resume_ = resumes;
  borrows_ = !resumes || channel_->security_mode() == SecurityMode::kTls;
  if (!resumes) return;
  resume_frame_.Append(
      EncodeTransportFrame({.kind = TransportFrame::Kind::kResume, .value = processed_}));
}

// The peer sends an incomplete payload again, because its checksum has not been verified.
void FrameConnection::Detach() {
  EndTransfer();
  if (channel_) channel_->ResetOnClose();
  channel_.reset();
  resume_frame_.Drop(resume_frame_.held().size());
  in_.Drop(in_.held().size());
  payload_.Restart();
  low_watermark_ = 1;
  is_blocked_ = needs_flush_ = false;
  awaits_resume_ = is_reading_ = is_readable_ = true;
  write_error_ = read_error_ = Status::Ok();
}

Status FrameConnection::HandlePosition(const TransportFrame& frame) {
  const bool resumes = frame.kind == TransportFrame::Kind::kResume;
  if (resumes != awaits_resume_) return InvalidFrame(frame, "a kind that is out of sequence");
  awaits_resume_ = false;
  if (!resumes) {
    // An acknowledgment that is sent again may be older than the position of kResume.
    if (frame.value <= log_.acknowledged() || log_.Acknowledge(frame.value)) return Status::Ok();
  } else if (log_.Rewind(frame.value)) {
    if (!borrows_) log_.CopyBorrowed(std::nullopt, std::nullopt);
    return Status::Ok();
  }
  return InvalidFrame(frame, "a position that is out of range");
}

// epoll repeats an event that a transfer has left unhandled.
void FrameConnection::HandleEvents(std::uint32_t epoll_events) {
  if (is_transferring_) return;
  if ((epoll_events & (EPOLLIN | EPOLLERR | EPOLLHUP)) != 0) is_readable_ = true;
  if ((epoll_events & (EPOLLOUT | EPOLLERR | EPOLLHUP)) != 0) is_blocked_ = false;
}

std::uint32_t FrameConnection::WantedEvents() const {
  return (is_reading() ? std::uint32_t{EPOLLIN} : 0) | (is_blocked_ ? std::uint32_t{EPOLLOUT} : 0);
}

bool FrameConnection::can_write() const {
  const bool sends_log = log_.unsent() > 0 && !awaits_resume_;
  return is_writable() && (sends_log || needs_flush_ || !resume_frame_.empty());
}

bool FrameConnection::is_bulk() const {
  if (packs_chunk()) return chunk_.bytes >= kMinDirectBytes;
  if (can_unpack() && payload_.chunk.length >= kMinDirectBytes) return true;
  return (can_read() && reads_payload()) || (can_write() && log_.unsent() >= kMinDirectBytes);
}

// The header of a chunk has its packed size, and other threads may append to the log during a
// transfer. The chunk therefore enters the log under the lock, between its packing and its write.
void FrameConnection::BeginTransfer() {
  has_just_packed_ = packs_chunk();
  if (has_just_packed_) {
    BeginPacking();
  } else {
    BeginWriting();
    BeginReading();
  }
  is_transferring_ = true;
  io_.Add();
}

void FrameConnection::BeginPacking() {
  if (!packing_->block) packing_->block = pool_.Take(chunk_.bytes);
}

void FrameConnection::Pack() {
  if (std::exchange(packing_->is_done, true)) return;
  FixedBuffer& block = *packing_->block;
  ByteStream& from = packing_->from;
  block.Add(PackPayload(from, block.Room().first(from.size()), packing_->packing));
}

void FrameConnection::EndPacking() {
  FixedBuffer block = std::move(*packing_->block);
  packing_.reset();
  if (block.empty()) {
    pool_.Return(std::move(block));
    return LogUnchangedChunk();
  }
  chunk_.payload_bytes = block.held().size();
  Append(ChunkFrame(chunk_.message->number, chunk_.offset, chunk_.bytes, chunk_.payload_bytes));
  log_.AppendBlock(std::move(block));
}

void FrameConnection::BeginWriting() {
  writing_.is_due = can_write();
  writing_.segments.clear();
  writing_.bytes = 0;
  if (!writing_.is_due) return;
  if (!resume_frame_.empty()) writing_.segments.push_back(resume_frame_.held());
  if (!awaits_resume_) log_.ListUnsent(writing_.segments);
}

void FrameConnection::BeginReading() {
  reading_ = {.is_due = can_read()};
  const TransportFrame& chunk = payload_.chunk;
  const bool reads_bytes = reading_.is_due && reads_payload() && payload_.left > 0;
  if (payload_.packed && payload_.is_wanted() && (reads_bytes || can_unpack())) {
    reading_.unpacks_into = RangeOfStream(payload_.message->into, chunk.value, chunk.length);
    ClaimMessage(chunk.value + chunk.length);
  }
  if (!reading_.is_due) return;
  reading_.into = in_.Room();
  reading_.expects_headers = !reads_bytes;
  if (reading_.expects_headers) return;
  if (payload_.packed) {
    reading_.into = payload_.packed->Room().first(payload_.left);
    reading_.is_buffered = false;
    return;
  }
  const std::size_t buffered =
      payload_.is_wanted() ? payload_.BytesBeforeLongSegment() : payload_.left;
  if (buffered > 0) {
    reading_.into = reading_.into.first(std::min(reading_.into.size(), buffered));
    return;
  }
  reading_.into = payload_.message->into.FirstSegment(payload_.position(), payload_.left);
  reading_.is_buffered = false;
  ClaimMessage(payload_.position() + reading_.into.size());
}

// Another thread may redirect the message between Transfer and EndTransfer, so the extent must
// already include the bytes up to `end`.
void FrameConnection::ClaimMessage(std::size_t end) {
  reading_.owner = payload_.message.get();
  reading_.owner->Extend(end);
  reading_.owner->writers.Add();
}

std::size_t FrameConnection::Transfer() noexcept {
  if (has_just_packed_) {
    Pack();
    io_.Done();
    return 1;
  }
  MakeCopies();
  if (writing_.is_due) {
    writing_.is_flushed = Write();
    // Reading reports the failure, after the frames that the peer sent before it.
    if (!writing_.is_flushed) shutdown(channel_->fd(), SHUT_RDWR);
  }
  ReadAndUnpack();
  const std::size_t bytes =
      std::max<std::size_t>(writing_.bytes + reading_.bytes.value_or(0), reading_.is_valid ? 1 : 0);
  if (reading_.owner != nullptr) reading_.owner->writers.Done();
  io_.Done();
  return bytes;
}

void FrameConnection::ReadAndUnpack() {
  if (reading_.is_due) {
    // A long record after a header is its payload, which can then go directly to its destination.
    reading_.bytes =
        channel_->Read(reading_.into, /*stops_at_long_record=*/reading_.expects_headers);
    if (reading_.bytes.value_or(0) < reading_.into.size() || channel_->UnverifiedBytes() > 0)
      return;
  }
  if (reading_.unpacks_into.empty()) return;
  // The bytes of this read follow those that the buffer holds.
  const std::span<const std::byte> packed(payload_.packed->held().data(), payload_.size());
  reading_.is_valid = UnpackBytes(packed, reading_.unpacks_into);
}

void FrameConnection::MakeCopies() {
  for (const auto& [from, to] : copies_) std::memcpy(to, from.data(), from.size());
  copies_.clear();
}

Result<bool> FrameConnection::Write() {
  for (std::span<const std::byte>& segment : writing_.segments) {
    const bool continues = &segment != &writing_.segments.back();
    while (!segment.empty()) {
      const Result<std::size_t> taken = channel_->Write(segment, continues);
      if (!taken) return Fail(taken.error());
      if (*taken == 0) return false;
      writing_.bytes += *taken;
      segment = segment.subspan(*taken);
    }
  }
  return channel_->Flush();
}

void FrameConnection::EndTransfer() {
  if (!std::exchange(is_transferring_, false)) return;
  io_.Wait();
  if (has_just_packed_) {
    if (packs_chunk()) EndPacking();  // unless CopyBorrowed has done that
    return;
  }
  if (writing_.is_due) EndWriting();
  if (reading_.is_due) EndReading();
  if (reading_.is_valid) payload_.is_valid = reading_.is_valid;
}

void FrameConnection::EndWriting() {
  const std::size_t resume_bytes = std::min(writing_.bytes, resume_frame_.held().size());
  resume_frame_.Drop(resume_bytes);
  log_.MarkSent(writing_.bytes - resume_bytes);
  needs_flush_ = is_blocked_ = writing_.is_flushed && !*writing_.is_flushed;
  if (!writing_.is_flushed) write_error_ = writing_.is_flushed.error();
}

void FrameConnection::EndReading() {
  const Result<std::size_t>& got = reading_.bytes;
  if (reading_.into.empty()) {
    read_error_ = Error(StatusCode::kPeerFailed, "{}: received frames in an oversized record",
                        channel_->peer_name());
    return;
  }
  if (!got) {
    // The kernel reports a reset once. If a write has received it, a read sees an orderly close.
    read_error_ =
        write_error_.reason() == ErrorReason::kConnectionReset ? write_error_ : got.error();
    if (needs_copy()) {
      read_error_ = Error(got.error(),
                          "{}. Either the sender modified a tensor during its operation, or the "
                          "network corrupts data",
                          got.error().message());
    }
    return;
  }
  if (reading_.is_buffered) {
    in_.Add(*got);
  } else {
    AddToPayload(*got);
  }
  has_received_ |= *got > 0;
  is_readable_ = *got == reading_.into.size() || channel_->HasUnread();
}

void FrameConnection::AppendChunk(OutgoingChunk chunk, Packing packing) {
  AcknowledgeIfDue(/*is_eager=*/true);
  chunk_ = std::move(chunk);
  if (packing == Packing::kNone) return LogUnchangedChunk();
  packing_ = {.packing = packing,
              .from = RangeOfStream(chunk_.message->bytes, chunk_.offset, chunk_.bytes)};
}

// The copies wait for Transfer, which needs no lock.
void FrameConnection::LogUnchangedChunk() {
  OutgoingMessage& message = *chunk_.message;
  chunk_.payload_bytes = chunk_.bytes;
  Append(ChunkFrame(message.number, chunk_.offset, chunk_.bytes));
  // Consecutive segments that are not borrowed share one space in the log.
  std::size_t first_copy = copies_.size(), copied_bytes = 0;
  const auto append_copies = [&] {
    if (copied_bytes == 0) return;
    std::byte* to = log_.Append(std::exchange(copied_bytes, 0)).data();
    for (; first_copy < copies_.size(); ++first_copy) {
      copies_[first_copy].to = to;
      to += copies_[first_copy].from.size();
    }
  };
  message.bytes.ForEachSegment(
      chunk_.offset, chunk_.bytes, [&](std::span<const std::byte> segment) {
        if (message.may_borrow && borrows_ && segment.size() >= kMinDirectBytes) {
          append_copies();
          log_.AppendBorrowed(segment, message.context->id, message.tag.operation);
        } else {
          copies_.push_back({.from = segment});
          copied_bytes += segment.size();
        }
      });
  append_copies();
}

// A call that ends normally has sent all of its bytes, so it waits for no transfer.
void FrameConnection::CopyBorrowed(const TransportContext& context,
                                   std::optional<std::uint64_t> operation) {
  const bool sends_chunk = has_chunk() && chunk_.message->BelongsTo(context, operation);
  if (sends_chunk || log_.HasUnsentBorrowed(context.id, operation)) {
    io_.Wait();
    if (sends_chunk && packs_chunk()) {
      BeginPacking();
      Pack();
      EndPacking();
    }
    MakeCopies();
  }
  log_.CopyBorrowed(context.id, operation);
}

std::optional<OutgoingChunk> FrameConnection::TakeSentChunk() {
  if (!has_chunk() || has_output()) return std::nullopt;
  return std::exchange(chunk_, {});
}

void FrameConnection::AcknowledgeIfDue(bool is_eager) {
  const bool is_cheap = is_eager || log_.unsent() > 0;
  const std::uint64_t due = is_cheap ? kSharedAcknowledgmentBytes : kSeparateAcknowledgmentBytes;
  if (processed_ - acknowledged_ < due) return;
  acknowledged_ = processed_;
  Append({.kind = TransportFrame::Kind::kAcknowledge, .value = processed_});
}

void FrameConnection::SetReading(bool is_reading) {
  if (is_reading && !is_reading_) is_readable_ = true;  // the channel may have buffered data
  is_reading_ = is_reading;
}

std::optional<std::span<const std::byte, kFrameHeaderBytes>> FrameConnection::PeekHeader() const {
  if (reads_payload() || in_.held().size() < kFrameHeaderBytes + channel_->UnverifiedBytes()) {
    return std::nullopt;
  }
  return in_.held().first<kFrameHeaderBytes>();
}

void FrameConnection::DropHeader() {
  in_.Drop(kFrameHeaderBytes);
  if (!awaits_resume_) processed_ += kFrameHeaderBytes;
}

void FrameConnection::Payload::Restart() {
  if (packed) packed->Drop(packed->held().size());
  left = size();
  is_verified = false;
  is_valid.reset();
}

std::size_t FrameConnection::Payload::BytesBeforeLongSegment() const {
  std::size_t bytes = 0;
  while (bytes < std::min(left, kFrameBufferBytes)) {
    const std::size_t segment = message->into.FirstSegment(position() + bytes, left - bytes).size();
    if (segment >= std::min(kMinDirectBytes, left)) break;
    bytes += segment;
  }
  return bytes;
}

void FrameConnection::ExpectPayload(std::shared_ptr<IncomingMessage> message,
                                    const TransportFrame& chunk) {
  payload_ = {.message = std::move(message), .chunk = chunk};
  if (PackedBytesOf(chunk) > 0) payload_.packed = pool_.Take(PackedBytesOf(chunk));
  payload_.Restart();
}

// Counts bytes that have been written to their destination.
void FrameConnection::AddToPayload(std::size_t bytes) {
  payload_.left -= bytes;
  if (payload_.packed) {
    payload_.packed->Add(bytes);
  } else if (payload_.message != nullptr) {
    payload_.message->Extend(payload_.position());
  }
}

Status FrameConnection::AdvancePayload(MessageReceiver& receiver) {
  if (!reads_payload()) return Status::Ok();
  const auto buffered = in_.held().first(std::min(in_.held().size(), payload_.left));
  if (!buffered.empty()) {
    if (payload_.packed) {
      std::ranges::copy(buffered, payload_.packed->Room().begin());
    } else if (payload_.is_wanted()) {
      payload_.message->into.Scatter(payload_.position(), buffered);
    }
    AddToPayload(buffered.size());
    in_.Drop(buffered.size());
  }
  if (payload_.left > 0 || channel_->UnverifiedBytes() > in_.held().size()) return Status::Ok();
  payload_.is_verified = true;
  if (payload_.is_valid == false) return InvalidFrame(payload_.chunk, "invalid packed bytes");
  if (payload_.packed && payload_.is_wanted() && !payload_.is_valid) return Status::Ok();
  Payload done = std::exchange(payload_, {});
  processed_ += done.size();
  if (done.is_wanted()) receiver.EndChunk(*done.message, done.chunk.length, done.size());
  if (done.packed) pool_.Return(std::move(*done.packed));
  return Status::Ok();
}

// The peer has the whole payload in its log, so it sends the rest without waiting for this end.
void FrameConnection::UpdateLowWatermark() {
  if (!is_reading() || is_readable_) return;  // the next Transfer reads in any case
  const std::size_t left = reads_payload() ? payload_.left : 0;
  const std::size_t missing = left - std::min(left, channel_->MaxIncompleteBytes());
  const std::size_t bytes =
      missing >= kMinLowWatermarkBytes ? std::min(missing, max_low_watermark_) : 1;
  if (std::exchange(low_watermark_, bytes) != bytes) SetLowWatermark(channel_->fd(), bytes);
}

}  // namespace hora
