#include "hora/net/transport/frame_connection.h"

#include <sys/epoll.h>
#include <sys/socket.h>

#include <algorithm>

#include "hora/base/format.h"

namespace hora {
namespace {

// Copying a shorter segment costs less than a system call for it.
constexpr std::size_t kMinDirectBytes = 32u << 10;

}  // namespace

void FrameConnection::HandleEvents(std::uint32_t epoll_events) {
  if ((epoll_events & (EPOLLIN | EPOLLERR | EPOLLHUP)) != 0) is_readable_ = true;
  if ((epoll_events & (EPOLLOUT | EPOLLERR | EPOLLHUP)) != 0) is_blocked_ = false;
}

std::uint32_t FrameConnection::WantedEvents() const {
  return (is_reading_ ? std::uint32_t{EPOLLIN} : 0) | (is_blocked_ ? std::uint32_t{EPOLLOUT} : 0);
}

bool FrameConnection::PrepareTransfer() {
  direct_in_ = {};
  const bool reads = is_reading_ && is_readable_;
  if (reads && payload_.left > 0 && payload_.is_wanted()) {
    const auto segment = payload_.message->into.FirstSegment(payload_.offset, payload_.left);
    if (segment.size() >= std::min(kMinDirectBytes, payload_.left)) direct_in_ = segment;
  }
  return reads || (is_writable() && (has_output() || needs_flush_));
}

void FrameConnection::Transfer() {
  transferred_ = 0;
  if (is_writable() && (has_output() || needs_flush_)) {
    const Result<bool> is_written = Write();
    needs_flush_ = is_blocked_ = is_written && !*is_written;
    if (!is_written) {
      // Reading reports the failure, after the frames that the peer sent before it.
      has_write_failed_ = true;
      shutdown(channel_.fd(), SHUT_RDWR);
    }
  }
  if (is_reading_ && is_readable_) Read();
}

Result<bool> FrameConnection::Write() {
  while (has_output()) {
    const bool is_direct = out_.empty();
    const Result<std::size_t> taken =
        is_direct ? channel_.Write(direct_out_)
                  : channel_.Write(out_.held(), /*continues=*/!direct_out_.empty());
    if (!taken) return Fail(taken.error());
    if (*taken == 0) return false;
    transferred_ += *taken;
    if (is_direct) {
      direct_out_ = direct_out_.subspan(*taken);
    } else {
      out_.Drop(*taken);
    }
  }
  detached_ = {};
  return channel_.Flush();
}

void FrameConnection::Read() {
  std::span<std::byte> into = direct_in_;
  if (into.empty()) {
    into = in_.Room();
    // Reading only the header lets the whole chunk go directly to its destination.
    if (expects_chunk_ && payload_.bytes == 0 && in_.empty()) into = into.first(kFrameHeaderBytes);
  }
  if (into.empty()) {
    read_error_ = Error(StatusCode::kPeerFailed, "{}: received frames in an oversized record",
                        channel_.peer_name());
    return;
  }
  const Result<std::size_t> got = channel_.Read(into);
  if (!got) {
    read_error_ = got.error();
    return;
  }
  if (direct_in_.empty()) {
    in_.Add(*got);
  } else {
    direct_received_ = *got;
  }
  transferred_ += *got;
  has_received_ |= *got > 0;
  is_readable_ = *got == into.size() || channel_.HasUnread();
}

void FrameConnection::AppendChunk(OutgoingChunk chunk) {
  Append({.kind = TransportFrame::Kind::kChunk,
          .length = static_cast<std::uint32_t>(chunk.bytes),
          .message = chunk.message->number,
          .value = chunk.offset});
  chunk_ = std::move(chunk);
  chunk_taken_ = 0;
}

std::optional<OutgoingChunk> FrameConnection::AdvanceChunk() {
  if (chunk_.message == nullptr || !direct_out_.empty() || needs_flush_) return std::nullopt;
  while (chunk_taken_ < chunk_.bytes) {
    const auto segment = chunk_.message->bytes.FirstSegment(chunk_.offset + chunk_taken_,
                                                            chunk_.bytes - chunk_taken_);
    const bool is_direct = segment.size() >= kMinDirectBytes;
    if (!is_direct && segment.size() > out_.room()) return std::nullopt;
    chunk_taken_ += segment.size();
    if (is_direct) {
      direct_out_ = segment;
      return std::nullopt;
    }
    out_.Append(segment);
  }
  return std::exchange(chunk_, {});
}

void FrameConnection::DetachCanceledChunk() {
  if (chunk_.message == nullptr || chunk_.message->context != nullptr) return;
  const std::size_t done = chunk_taken_ - direct_out_.size();
  detached_.resize(chunk_.bytes - done);
  chunk_.message->bytes.Gather(chunk_.offset + done, detached_);
  direct_out_ = detached_;
  chunk_ = {};
}

void FrameConnection::SetReading(bool is_reading) {
  if (is_reading && !is_reading_) is_readable_ = true;  // the channel may have buffered data
  is_reading_ = is_reading;
}

std::optional<std::span<const std::byte, kFrameHeaderBytes>> FrameConnection::PeekHeader() const {
  if (payload_.bytes > 0 || in_.held().size() < kFrameHeaderBytes + channel_.UnverifiedBytes()) {
    return std::nullopt;
  }
  return in_.held().first<kFrameHeaderBytes>();
}

void FrameConnection::DropHeader(bool expects_chunk) {
  in_.Drop(kFrameHeaderBytes);
  expects_chunk_ = expects_chunk;
}

void FrameConnection::ExpectPayload(std::shared_ptr<IncomingMessage> message, std::size_t offset,
                                    std::size_t bytes) {
  payload_ = {.message = std::move(message), .bytes = bytes, .offset = offset, .left = bytes};
}

void FrameConnection::SkipPayload(std::size_t bytes) {
  payload_.offset += bytes;
  payload_.left -= bytes;
  if (bytes > 0 && payload_.message != nullptr) {
    payload_.message->extent = std::max(payload_.message->extent, payload_.offset);
  }
}

void FrameConnection::AdvancePayload(MessageReceiver& receiver) {
  if (payload_.bytes == 0) return;
  SkipPayload(std::exchange(direct_received_, 0));
  const auto buffered = in_.held().first(std::min(in_.held().size(), payload_.left));
  if (payload_.is_wanted()) payload_.message->into.Scatter(payload_.offset, buffered);
  SkipPayload(buffered.size());
  in_.Drop(buffered.size());
  if (payload_.left > 0 || channel_.UnverifiedBytes() > in_.held().size()) return;
  const Payload done = std::exchange(payload_, {});
  if (done.is_wanted()) receiver.EndChunk(*done.message, done.bytes);
}

}  // namespace hora
