#include "hora/net/transport/message_sender.h"

#include <algorithm>
#include <utility>

#include "hora/net/transport/link_meter.h"

namespace hora {
namespace {

// Shorter payloads share a packet or two, so their packing would only add latency.
constexpr std::size_t kMinPayloadBytesForZeros = 256;
// Packing numbers has a fixed cost, which made an allreduce of 12 KB on a fast link 10 % slower.
constexpr std::size_t kMinPayloadBytesForAll = 32u << 10;

// Only the header of a chunk has room for a packed size. A message that shrinks therefore becomes a
// kEager announcement and one chunk. Packing it replaces the copy into the log.
void AppendWholeMessage(TransportFrame announcement, ByteStream& bytes, Packing packing,
                        ReplayLog& out) {
  const std::span<std::byte> space = out.Reserve(2 * kFrameHeaderBytes + bytes.size());
  const std::size_t packed_bytes = PackPayload(bytes, space.last(bytes.size()), packing);
  const std::span<std::byte> rest = space.subspan(kFrameHeaderBytes);
  if (packed_bytes == 0) {
    bytes.Gather(0, rest.first(bytes.size()));
  } else {
    announcement.kind = TransportFrame::Kind::kEager;
    const TransportFrame chunk = ChunkFrame(announcement.message, 0, bytes.size(), packed_bytes);
    std::ranges::copy(EncodeTransportFrame(chunk), rest.begin());
  }
  std::ranges::copy(EncodeTransportFrame(announcement), space.begin());
  out.Commit(kFrameHeaderBytes +
             (packed_bytes == 0 ? bytes.size() : kFrameHeaderBytes + packed_bytes));
}

}  // namespace

// The saving must pay for a second header, and for the receiver's pass over the bytes.
std::size_t PackPayload(ByteStream& payload, std::span<std::byte> space, Packing packing) {
  const std::size_t bytes = payload.size();
  if (bytes < kMinPayloadBytesForZeros) return 0;
  if (bytes < kMinPayloadBytesForAll) packing = std::min(packing, Packing::kZeros);
  const std::size_t min_saving = kFrameHeaderBytes + bytes / 64;
  return PackBytes(payload, space.first(bytes - min_saving), packing).value_or(0);
}

void MessageSender::Post(OutgoingMessage message) {
  if (!end_.ok()) return Finish(message, end_);
  Queue& queue = queues_[message.context->id];
  queue.unannounced.push_back(std::move(message));
  if (queue.unannounced.size() == 1) announcing_.push_back(&queue);
}

void MessageSender::Finish(const OutgoingMessage& message, const Status& status) {
  contexts_.Complete(
      *message.context,
      {.id = message.id, .peer = peer_, .status = status, .message_bytes = message.bytes.size()});
}

void MessageSender::Announce(ReplayLog& out, std::size_t max_inline_bytes, Packing packing) {
  using enum TransportFrame::Kind;
  while (!announcing_.empty()) {
    Queue& queue = *announcing_.front();
    OutgoingMessage& message = queue.unannounced.front();
    const std::size_t size = message.bytes.size();
    const bool has_credit = queue.used_credit + CreditFor(size) <= kEagerCredit;
    const auto kind = !has_credit ? kOffer : size <= max_inline_bytes ? kInline : kEager;
    const std::size_t frame_bytes = kFrameHeaderBytes + (kind == kInline ? size : 0);
    if (out.unsent() + frame_bytes > kFrameBufferBytes) return;
    if (has_credit) queue.used_credit += CreditFor(size);
    message.number = ++last_announced_;
    message.awaits_ready = kind == kOffer;
    const TransportFrame announcement{.kind = kind,
                                      .length = LinkMeter::Timestamp(Now()),
                                      .context = message.context->id,
                                      .message = message.number,
                                      .value = size,
                                      .tag = message.tag};
    if (kind == kInline) {
      AppendWholeMessage(announcement, message.bytes, packing, out);
      Finish(message, Status::Ok());
    } else {
      out.Append(announcement);
      const auto pending = std::make_shared<OutgoingMessage>(std::move(message));
      announced_.emplace_hint(announced_.end(), pending->number, pending);
      if (kind == kEager) StartSending(queue, pending);
    }
    queue.unannounced.pop_front();
    announcing_.pop_front();
    if (!queue.unannounced.empty()) announcing_.push_back(&queue);
  }
}

void MessageSender::StartSending(Queue& queue, MessagePtr message) {
  backlog_ += message->bytes.size();
  queue.sending.push_back(std::move(message));
  if (queue.sending.size() == 1) sending_.push_back(&queue);
}

OutgoingChunk MessageSender::NextChunk(std::size_t max_bytes) {
  Queue& queue = *sending_.front();
  OutgoingMessage& message = *queue.sending.front();
  OutgoingChunk chunk{.message = queue.sending.front(),
                      .offset = message.assigned,
                      .bytes = std::min(max_bytes, message.bytes.size() - message.assigned)};
  message.assigned += chunk.bytes;
  backlog_ -= chunk.bytes;
  if (message.assigned == message.bytes.size()) queue.sending.pop_front();
  sending_.pop_front();
  if (!queue.sending.empty()) sending_.push_back(&queue);
  return chunk;
}

void MessageSender::EndChunk(const OutgoingChunk& chunk) {
  OutgoingMessage& message = *chunk.message;
  message.sent += chunk.bytes;
  if (message.context == nullptr || message.sent < message.bytes.size()) return;
  Finish(message, Status::Ok());
  announced_.erase(message.number);
}

Status MessageSender::HandleReply(const TransportFrame& frame) {
  if (frame.message > last_announced_) return InvalidFrame(frame, "an unknown message");
  const auto found = announced_.find(frame.message);
  if (found == announced_.end()) return Status::Ok();  // the send has been canceled
  OutgoingMessage& message = *found->second;
  if (!std::exchange(message.awaits_ready, false)) {
    return InvalidFrame(frame, "a reply to a message that is not on offer");
  }
  if (frame.kind == TransportFrame::Kind::kReady && !message.bytes.empty()) {
    StartSending(queues_[message.context->id], found->second);
  } else {
    Finish(message, Status::Ok());
    announced_.erase(found);
  }
  return Status::Ok();
}

Status MessageSender::HandleCredit(const TransportFrame& frame) {
  const auto found = queues_.find(frame.context);
  if (found == queues_.end()) return Status::Ok();  // the context has been closed
  if (frame.value > found->second.used_credit) return InvalidFrame(frame, "too much credit");
  found->second.used_credit -= frame.value;
  return Status::Ok();
}

void MessageSender::Cancel(TransportContext& context, std::optional<std::uint64_t> operation) {
  const auto found = queues_.find(context.id);
  if (found == queues_.end()) return;
  Queue& queue = found->second;
  const auto is_canceled = [&](const OutgoingMessage& message) {
    return message.BelongsTo(context, operation);
  };
  std::erase_if(queue.unannounced, is_canceled);
  std::erase_if(announced_, [&](const auto& entry) {
    OutgoingMessage& message = *entry.second;
    if (!is_canceled(message)) return false;
    if (!message.awaits_ready) backlog_ -= message.bytes.size() - message.assigned;
    message.context = nullptr;
    frames_.push_back({.kind = TransportFrame::Kind::kWithdraw, .message = message.number});
    return true;
  });
  std::erase_if(queue.sending, [](const MessagePtr& sent) { return sent->context == nullptr; });
  if (queue.unannounced.empty()) std::erase(announcing_, &queue);
  if (queue.sending.empty()) std::erase(sending_, &queue);
}

void MessageSender::CloseContext(TransportContext& context) {
  Cancel(context, std::nullopt);
  queues_.erase(context.id);
}

void MessageSender::End(const Status& cause) {
  end_ = cause;
  for (const auto& [number, message] : announced_) Finish(*message, cause);
  for (const Queue* queue : announcing_) {
    for (const OutgoingMessage& message : queue->unannounced) Finish(message, cause);
  }
  announced_.clear();
  announcing_.clear();
  sending_.clear();
  queues_.clear();
  backlog_ = 0;
}

}  // namespace hora
