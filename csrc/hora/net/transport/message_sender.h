// Schedules the messages to one peer.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <unordered_map>

#include "hora/kernels/packing/packing.h"
#include "hora/net/transport/context_table.h"
#include "hora/net/transport/frame.h"
#include "hora/net/transport/replay_log.h"
#include "hora/tensor/byte_stream.h"

namespace hora {

struct OutgoingMessage {
  TransportContext* context = nullptr;  // null once the message is canceled
  std::uint64_t id = 0;
  MessageTag tag;
  ByteStream bytes;
  bool may_borrow = false;  // see Endpoint::SendBorrowed
  std::uint64_t number = 0;
  std::size_t assigned = 0;  // bytes that have been handed out as chunks
  std::size_t sent = 0;      // bytes of the chunks that the kernel has taken
  bool awaits_ready = false;

  // An empty `operation` matches all.
  bool BelongsTo(const TransportContext& owner, std::optional<std::uint64_t> operation) const {
    return context == &owner && operation.value_or(tag.operation) == tag.operation;
  }
};

struct OutgoingChunk {
  std::shared_ptr<OutgoingMessage> message;
  std::size_t offset = 0;
  std::size_t bytes = 0;
  std::size_t payload_bytes = 0;  // the size on the wire, which the connection sets
};

// Packs the payload of a frame into `space`, which has the payload's size. Returns the packed size,
// or zero if the payload should be sent unchanged.
std::size_t PackPayload(ByteStream& payload, std::span<std::byte> space, Packing packing);

// Owns the pending sends of one link. Announcements and chunks leave in order within a context, and
// round-robin between contexts. Does no I/O: it appends withdrawals to `frames`, which must leave
// before later announcements. Not thread-safe. An error means that the peer has violated the
// protocol.
class MessageSender {
 public:
  MessageSender(int peer, ContextTable& contexts, std::deque<TransportFrame>& frames)
      : peer_(peer), contexts_(contexts), frames_(frames) {}

  void Post(OutgoingMessage message);
  // Cancels the sends of `operation`, or all sends of the context.
  void Cancel(TransportContext& context, std::optional<std::uint64_t> operation);
  void CloseContext(TransportContext& context);

  bool has_announcements() const { return !announcing_.empty(); }
  std::size_t backlog() const { return backlog_; }  // the bytes that NextChunk can hand out
  // Appends announcements to `out`, until it has about kFrameBufferBytes to send.
  void Announce(ReplayLog& out, std::size_t max_inline_bytes, Packing packing);
  OutgoingChunk NextChunk(std::size_t max_bytes = kChunkBytes);  // requires a backlog
  void EndChunk(const OutgoingChunk& chunk);  // ignores a chunk of a canceled message

  Status HandleReply(const TransportFrame& frame);  // kReady or kDecline
  Status HandleCredit(const TransportFrame& frame);

  void End(const Status& cause);  // fails the present and future sends

 private:
  using MessagePtr = std::shared_ptr<OutgoingMessage>;

  struct Queue {
    std::deque<OutgoingMessage> unannounced;
    std::deque<MessagePtr> sending;  // messages with chunks to hand out
    std::uint64_t used_credit = 0;
  };

  void StartSending(Queue& queue, MessagePtr message);
  void Finish(const OutgoingMessage& message, const Status& status);

  const int peer_;
  ContextTable& contexts_;
  std::deque<TransportFrame>& frames_;
  std::unordered_map<std::uint64_t, Queue> queues_;  // by context
  std::deque<Queue*> announcing_;                    // the queues with `unannounced`, in turn
  std::deque<Queue*> sending_;                       // the queues with `sending`, in turn
  std::map<std::uint64_t, MessagePtr> announced_;    // the incomplete sends, by number
  std::uint64_t last_announced_ = 0;
  std::size_t backlog_ = 0;
  Status end_;
};

}  // namespace hora
