#include "hora/net/transport/message_sender.h"

#include <algorithm>
#include <utility>

#include "hora/net/transport/link_meter.h"

namespace hora {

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

void MessageSender::Announce(ReplayLog& out, std::size_t max_inline_bytes) {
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
      AppendWhole(announcement, message.bytes, out);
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

// Only the header of a chunk has room for ZeroBlocks. A message with zeros therefore becomes a
// kEager announcement and one chunk, if that is shorter.
void MessageSender::AppendWhole(TransportFrame announcement, ByteStream& bytes,
                                ReplayLog& out) const {
  const ZeroBlocks zeros = FindZeros(bytes, 0, bytes.size());
  const std::size_t payload_bytes = zeros.payload_bytes();
  if (kFrameHeaderBytes + payload_bytes >= bytes.size()) {
    return bytes.Gather(0, out.Append(announcement, bytes.size()));
  }
  announcement.kind = TransportFrame::Kind::kEager;
  out.Append(announcement);
  std::byte* copy = out.Append(ChunkFrame(announcement.message, 0, zeros), payload_bytes).data();
  zeros.ForEachSentSegment(bytes, 0, [&copy](std::span<const std::byte> segment) {
    copy = std::ranges::copy(segment, copy).out;
  });
}

ZeroBlocks MessageSender::FindZeros(ByteStream& bytes, std::size_t offset,
                                    std::size_t count) const {
  const bool scans = omits_zeros_ && count >= ZeroBlocks::kMinBlockBytes;
  return scans ? ZeroBlocks::Find(bytes, offset, count) : ZeroBlocks(count);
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
