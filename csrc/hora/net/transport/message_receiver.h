// Matches the messages from one peer with receives.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <optional>
#include <unordered_map>
#include <vector>

#include "hora/base/result.h"
#include "hora/base/wait_group.h"
#include "hora/net/transport/context_table.h"
#include "hora/net/transport/frame.h"
#include "hora/net/transport/link_meter.h"
#include "hora/tensor/byte_stream.h"

namespace hora {

struct PostedReceive {
  std::uint64_t id = 0;
  ByteStream into{};
  bool is_any_size = false;
  std::vector<std::byte> payload{};  // the memory of `into`, if is_any_size
};

struct IncomingMessage {
  TransportFrame announcement;
  TransportContext* context = nullptr;  // null once the message is delivered or dropped
  std::optional<PostedReceive> receive{};
  // Holds the payload while there is no receive, and afterwards until no transfer writes to it.
  std::unique_ptr<std::byte[]> storage{};
  // Refers to `storage` or the receive's memory, and may change between any two reads. The payload
  // is discarded if this is empty.
  ByteStream into{};
  WaitGroup writers{};       // the transfers that read from a socket directly into `into`
  std::size_t extent = 0;    // the end of the bytes that may have been written to `into`
  std::size_t claimed = 0;   // bytes of the chunks whose headers have arrived
  std::size_t received = 0;  // bytes of the complete chunks
  std::uint64_t credit = 0;  // not yet returned to the sender
  bool awaits_ready = false;
  TimePoint sent{};  // since when the payload is on its way

  std::size_t size() const { return announcement.value; }
  void Extend(std::size_t end) { extent = std::max(extent, end); }
};

// Owns the unmatched messages and the posted receives of one link. Does no I/O: it appends the
// frames for the peer to `replies`. Not thread-safe. Before it gives up the memory of an incomplete
// message, it waits for that message's writers. An error means that the peer has violated the
// protocol.
class MessageReceiver {
 public:
  MessageReceiver(int peer, Plane plane, ContextTable& contexts,
                  std::deque<TransportFrame>& replies)
      : peer_(peer), plane_(plane), contexts_(contexts), replies_(replies), meter_(peer) {}

  // These methods implement those of Endpoint.
  void Post(TransportContext& context, const MessageTag& tag, PostedReceive receive,
            bool is_oldest = false);
  void Cancel(TransportContext& context, std::uint64_t operation);
  void DropRetired(TransportContext& context);
  void CloseContext(TransportContext& context);

  bool is_waiting() const;  // whether a receive is posted or a message is incomplete
  std::uint64_t last_announced() const { return last_announced_; }
  const LinkTotals& totals() const { return meter_.totals(); }
  Status Announce(const TransportFrame& frame);
  // Returns the message to which a chunk or an inline payload belongs, or null if it was dropped.
  Result<std::shared_ptr<IncomingMessage>> BeginChunk(const TransportFrame& frame);
  // `payload_bytes` is the size on the wire. The unpacked `bytes` would overstate the link's rate.
  void EndChunk(IncomingMessage& message, std::size_t bytes, std::size_t payload_bytes);
  Status Withdraw(const TransportFrame& frame);

  // Fails the present and future receives for which no complete message has arrived.
  void End(const Status& cause);

 private:
  using MessagePtr = std::shared_ptr<IncomingMessage>;

  struct Queue {
    TransportContext* context = nullptr;
    std::multimap<MessageTag, PostedReceive> posted;
    std::multimap<MessageTag, MessagePtr> unmatched;
    std::uint64_t stored = 0;       // CreditFor the unmatched messages that have storage
    std::uint64_t used_credit = 0;  // as the sender will see it once `replies` has arrived
    std::uint64_t free_credit = 0;  // the part of used_credit that the next kCredit returns
  };
  using Unmatched = std::multimap<MessageTag, MessagePtr>::iterator;

  Queue& QueueOf(TransportContext& context);
  void Match(Queue& queue, IncomingMessage& message, PostedReceive receive);
  void Keep(Queue& queue, const MessagePtr& message, bool is_oldest);
  MessagePtr TakeUnmatched(Queue& queue, Unmatched entry);
  void RequestPayload(IncomingMessage& message);
  void ReturnCredit(Queue& queue, IncomingMessage& message);
  void Finish(IncomingMessage& message, Status status);  // completes the message's receive
  void Drop(IncomingMessage& message);
  std::vector<MessagePtr> MatchedMessages() const;  // the incomplete ones, newest first

  const int peer_;
  const Plane plane_;
  ContextTable& contexts_;
  std::deque<TransportFrame>& replies_;
  LinkMeter meter_;
  std::unordered_map<std::uint64_t, Queue> queues_;  // by context
  std::map<std::uint64_t, MessagePtr> incomplete_;   // by number
  std::uint64_t last_announced_ = 0;
  Status end_;
};

}  // namespace hora
