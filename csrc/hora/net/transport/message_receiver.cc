#include "hora/net/transport/message_receiver.h"

#include <algorithm>
#include <new>
#include <utility>

#include "hora/base/format.h"

namespace hora {
namespace {

constexpr std::uint64_t kCreditBatch = kEagerCredit / 8;

ByteStream StreamOver(std::byte* bytes, std::size_t size) {
  return ByteStream({std::span(bytes, size)});
}

// Moves the bytes that have arrived to `into`, where the others will arrive too.
void Redirect(IncomingMessage& message, ByteStream into) {
  message.writers.Wait();
  std::size_t offset = 0;
  message.into.ForEachSegment(0, message.extent, [&](std::span<const std::byte> segment) {
    into.Scatter(offset, segment);
    offset += segment.size();
  });
  message.into = std::move(into);
}

void RedirectToReceive(IncomingMessage& message) {
  Redirect(message, std::move(message.receive->into));
  message.storage.reset();
}

}  // namespace

MessageReceiver::Queue& MessageReceiver::QueueOf(TransportContext& context) {
  Queue& queue = queues_[context.id];
  queue.context = &context;
  return queue;
}

void MessageReceiver::Post(TransportContext& context, const MessageTag& tag, PostedReceive receive,
                           bool is_oldest) {
  Queue& queue = QueueOf(context);
  const auto first = queue.unmatched.lower_bound(tag);
  if (first != queue.unmatched.end() && first->first == tag) {
    Match(queue, *TakeUnmatched(queue, first), std::move(receive));
  } else if (!end_.ok()) {
    contexts_.Complete(*queue.context, {.id = receive.id, .peer = peer_, .status = end_});
  } else {
    const auto before = is_oldest ? queue.posted.lower_bound(tag) : queue.posted.upper_bound(tag);
    queue.posted.emplace_hint(before, tag, std::move(receive));
  }
}

void MessageReceiver::Match(Queue& queue, IncomingMessage& message, PostedReceive receive) {
  ReturnCredit(queue, message);
  PostedReceive& matched = message.receive.emplace(std::move(receive));
  if (!end_.ok() && message.received < message.size()) return Finish(message, end_);
  if (matched.is_any_size) {
    try {
      matched.payload.resize(message.size());
    } catch (const std::bad_alloc&) {
      return Finish(message, Error(StatusCode::kResource, "cannot allocate {} bytes for a message",
                                   message.size()));
    }
    matched.into = StreamOver(matched.payload.data(), message.size());
  }
  if (matched.into.size() != message.size()) {
    return Finish(message, Error(StatusCode::kMismatch, "expected a message of {} bytes, got {}",
                                 matched.into.size(), message.size()));
  }
  // Waiting for a transfer would hold up all connections. EndChunk redirects the message instead.
  if (message.writers.is_done()) RedirectToReceive(message);
  if (message.received == message.size()) return Finish(message, Status::Ok());
  RequestPayload(message);
}

void MessageReceiver::Keep(Queue& queue, const MessagePtr& message, bool is_oldest) {
  // The sender may have lacked only the credit that is on its way back.
  if (queue.stored + CreditFor(message->size()) <= kEagerCredit) RequestPayload(*message);
  if (!message->awaits_ready) {
    if (message->storage == nullptr) {
      message->storage = std::make_unique_for_overwrite<std::byte[]>(message->size());
      Redirect(*message, StreamOver(message->storage.get(), message->size()));
    }
    queue.stored += CreditFor(message->size());
  }
  message->receive.reset();
  const MessageTag& tag = message->announcement.tag;
  queue.unmatched.emplace_hint(
      is_oldest ? queue.unmatched.lower_bound(tag) : queue.unmatched.upper_bound(tag), tag,
      message);
  ++queue.context->unmatched_messages;
}

MessageReceiver::MessagePtr MessageReceiver::TakeUnmatched(Queue& queue, Unmatched entry) {
  MessagePtr message = std::move(entry->second);
  queue.unmatched.erase(entry);
  --queue.context->unmatched_messages;
  if (message->storage != nullptr) queue.stored -= CreditFor(message->size());
  ReturnCredit(queue, *message);
  return message;
}

void MessageReceiver::RequestPayload(IncomingMessage& message) {
  if (!std::exchange(message.awaits_ready, false)) return;
  message.sent = Now();
  replies_.push_back(
      {.kind = TransportFrame::Kind::kReady, .message = message.announcement.message});
}

void MessageReceiver::ReturnCredit(Queue& queue, IncomingMessage& message) {
  queue.free_credit += std::exchange(message.credit, 0);
  if (queue.free_credit < kCreditBatch) return;
  replies_.push_back({.kind = TransportFrame::Kind::kCredit,
                      .context = queue.context->id,
                      .value = queue.free_credit});
  queue.used_credit -= std::exchange(queue.free_credit, 0);
}

void MessageReceiver::Finish(IncomingMessage& message, Status status) {
  message.writers.Wait();
  Completion completion{.id = message.receive->id,
                        .peer = peer_,
                        .status = std::move(status),
                        .message_bytes = message.size()};
  if (completion.status.ok()) completion.payload = std::move(message.receive->payload);
  contexts_.Complete(*message.context, std::move(completion));
  Drop(message);
}

// The caller holds a reference to the message.
void MessageReceiver::Drop(IncomingMessage& message) {
  message.writers.Wait();
  const std::uint64_t number = message.announcement.message;
  if (std::exchange(message.awaits_ready, false)) {
    replies_.push_back({.kind = TransportFrame::Kind::kDecline, .message = number});
  }
  message.context = nullptr;
  message.into = {};
  message.receive.reset();
  message.storage.reset();
  incomplete_.erase(number);
}

bool MessageReceiver::is_waiting() const {
  const auto has_receives = [](const auto& entry) { return !entry.second.posted.empty(); };
  return !incomplete_.empty() || std::ranges::any_of(queues_, has_receives);
}

Status MessageReceiver::Announce(const TransportFrame& frame) {
  if (frame.message != last_announced_ + 1) return InvalidFrame(frame, "a number out of sequence");
  ++last_announced_;
  const bool is_offer = frame.kind == TransportFrame::Kind::kOffer;
  const auto message = std::make_shared<IncomingMessage>();
  message->announcement = frame;
  message->context = contexts_.Find(plane_, frame.context);
  message->credit = is_offer ? 0 : CreditFor(frame.value);
  message->awaits_ready = is_offer;
  message->sent = meter_.AddMessage(frame.length, Now());
  if (message->credit > kEagerCredit) return InvalidFrame(frame, "more bytes than its credit");
  if (message->context == nullptr) {
    if (!is_offer) {
      replies_.push_back({.kind = TransportFrame::Kind::kCredit,
                          .context = frame.context,
                          .value = message->credit});
    }
    Drop(*message);
    return Status::Ok();
  }
  Queue& queue = QueueOf(*message->context);
  queue.used_credit += message->credit;
  if (queue.used_credit > kEagerCredit) return InvalidFrame(frame, "more bytes than its credit");
  if (message->size() > 0) incomplete_.emplace_hint(incomplete_.end(), frame.message, message);
  const auto first = queue.posted.lower_bound(frame.tag);
  if (first != queue.posted.end() && first->first == frame.tag) {
    Match(queue, *message, std::move(queue.posted.extract(first).mapped()));
  } else if (queue.context->options.receives_all) {
    Match(queue, *message, {.is_any_size = true});
  } else if (frame.tag.operation < queue.context->retired_below) {
    ReturnCredit(queue, *message);
    Drop(*message);
  } else {
    Keep(queue, message, /*is_oldest=*/false);
  }
  return Status::Ok();
}

Result<std::shared_ptr<IncomingMessage>> MessageReceiver::BeginChunk(const TransportFrame& frame) {
  if (frame.message > last_announced_) return Fail(InvalidFrame(frame, "an unknown message"));
  const auto found = incomplete_.find(frame.message);
  if (found == incomplete_.end()) return nullptr;
  IncomingMessage& message = *found->second;
  message.claimed += frame.length;
  if (message.awaits_ready || frame.value + frame.length > message.size() ||
      message.claimed > message.size()) {
    return Fail(InvalidFrame(frame, "bytes that its message does not expect"));
  }
  return found->second;
}

void MessageReceiver::EndChunk(IncomingMessage& message, std::size_t bytes,
                               std::size_t payload_bytes) {
  meter_.AddBytes(payload_bytes, message.sent, Now());
  message.received += bytes;
  const bool is_complete = message.received >= message.size();
  if (message.receive && message.storage != nullptr && (is_complete || message.writers.is_done())) {
    RedirectToReceive(message);
  }
  if (!is_complete) return;
  if (message.receive) return Finish(message, Status::Ok());
  incomplete_.erase(message.announcement.message);
}

Status MessageReceiver::Withdraw(const TransportFrame& frame) {
  if (frame.message > last_announced_) return InvalidFrame(frame, "an unknown message");
  const auto found = incomplete_.find(frame.message);
  if (found == incomplete_.end()) return Status::Ok();
  const MessagePtr message = found->second;
  const MessageTag& tag = message->announcement.tag;
  Queue& queue = QueueOf(*message->context);
  if (message->receive) {
    PostedReceive receive = std::move(*message->receive);
    if (message->storage == nullptr) receive.into = std::move(message->into);
    Drop(*message);
    if (!queue.context->options.receives_all) {
      Post(*queue.context, tag, std::move(receive), /*is_oldest=*/true);
    }
    return Status::Ok();
  }
  auto entry = queue.unmatched.lower_bound(tag);
  while (entry->second != message) ++entry;
  Drop(*TakeUnmatched(queue, entry));
  return Status::Ok();
}

std::vector<MessageReceiver::MessagePtr> MessageReceiver::MatchedMessages() const {
  std::vector<MessagePtr> matched;
  for (auto entry = incomplete_.rbegin(); entry != incomplete_.rend(); ++entry) {
    if (entry->second->receive) matched.push_back(entry->second);
  }
  return matched;
}

void MessageReceiver::Cancel(TransportContext& context, std::uint64_t operation) {
  const auto found = queues_.find(context.id);
  if (found == queues_.end()) return;
  Queue& queue = found->second;
  queue.posted.erase(queue.posted.lower_bound({operation, 0, 0}),
                     queue.posted.upper_bound({operation, UINT64_MAX, UINT64_MAX}));
  // A message that is still arriving remains available, so that a later receive skips none.
  for (const MessagePtr& message : MatchedMessages()) {
    if (message->context != &context || message->announcement.tag.operation != operation) continue;
    if (operation < context.retired_below) {
      Drop(*message);
    } else {
      Keep(queue, message, /*is_oldest=*/true);
    }
  }
}

void MessageReceiver::DropRetired(TransportContext& context) {
  const auto found = queues_.find(context.id);
  if (found == queues_.end()) return;
  Queue& queue = found->second;
  while (!queue.unmatched.empty() &&
         queue.unmatched.begin()->first.operation < context.retired_below) {
    Drop(*TakeUnmatched(queue, queue.unmatched.begin()));
  }
}

void MessageReceiver::CloseContext(TransportContext& context) {
  const auto found = queues_.find(context.id);
  if (found == queues_.end()) return;
  Queue& queue = found->second;
  while (!queue.unmatched.empty()) Drop(*TakeUnmatched(queue, queue.unmatched.begin()));
  for (const MessagePtr& message : MatchedMessages()) {
    if (message->context == &context) Drop(*message);
  }
  queues_.erase(found);
}

void MessageReceiver::End(const Status& cause) {
  end_ = cause;
  for (const MessagePtr& message : MatchedMessages()) Finish(*message, cause);
  for (auto& [id, queue] : queues_) {
    for (const auto& [tag, receive] : std::exchange(queue.posted, {})) {
      contexts_.Complete(*queue.context, {.id = receive.id, .peer = peer_, .status = cause});
    }
  }
}

}  // namespace hora
