// The interface between the algorithms and the network: non-blocking, tagged messages.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <vector>

#include "hora/base/status.h"
#include "hora/tensor/byte_stream.h"

namespace hora {

// A message matches a receive of the same context with the same peer and an equal tag. Messages
// with equal tags match in the order in which they were sent.
struct MessageTag {
  std::uint64_t operation = 0;  // the unit of Endpoint::Cancel and Endpoint::Retire
  std::uint64_t signature = 0;  // a hash of the arguments on which both ends must agree
  std::uint64_t step = 0;       // distinguishes the messages of one operation

  friend auto operator<=>(const MessageTag&, const MessageTag&) = default;
};

// The result of one send or receive.
struct Completion {
  std::uint64_t id = 0;  // chosen by the caller
  int peer = -1;
  // kPeerFailed: the peer is dead or unreachable. kShutDown: it has closed its transport. The
  // message gives the peer's address and the cause, but no rank. kMismatch: the message had another
  // size than the buffer of its receive, which is unchanged.
  Status status;
  std::uint64_t message_bytes = 0;  // the size that the sender sent
  std::vector<std::byte> payload;   // ReceiveAnySize only
};

// One context of a transport, such as one lane of one group. Contexts are independent: a large
// message, an unread message or a canceled operation does not hold up another context. Peers are
// ranks of the job. A message may be sent before the peer has opened the context.
//
// Every send and receive yields exactly one Completion, unless it is canceled, and its memory is in
// use until then. Completions may come in any order. The first send to or receive from a peer opens
// a connection. Thread-safe; no call waits for a peer. The destructor cancels everything, drops
// later messages of the context, and waits for running callbacks.
class Endpoint {
 public:
  virtual ~Endpoint() = default;

  // A send completes without a matching receive while the peer buffers few bytes of this context.
  // Otherwise it completes only once the receive is posted, which bounds the peer's memory.
  virtual void Send(int peer, const MessageTag& tag, ByteStream bytes, std::uint64_t id) = 0;
  // As Send, but the transport may read `bytes` again to repair a connection, instead of keeping a
  // copy. The memory must stay valid until Cancel(tag.operation), even after the completion. Until
  // then, the caller may overwrite it only if it knows that the message has arrived.
  virtual void SendBorrowed(int peer, const MessageTag& tag, ByteStream bytes,
                            std::uint64_t id) = 0;
  virtual void Receive(int peer, const MessageTag& tag, ByteStream into, std::uint64_t id) = 0;
  virtual void ReceiveAnySize(int peer, const MessageTag& tag, std::uint64_t id) = 0;
  // Starts the transfers that were posted since the last call. Until then they may be held back, so
  // that the messages to one peer share a packet.
  virtual void Flush() = 0;

  // Withdraws the pending sends and receives of `operation`, whose memory is free on return. Their
  // completions may be missing. A message that is withdrawn after it has begun to leave is never
  // delivered in part. Messages that have arrived without a receive are kept. The transport
  // copies what it still needs of the completed calls of SendBorrowed. If another thread is
  // transferring a chunk of the operation, Cancel waits for that thread.
  virtual void Cancel(std::uint64_t operation) = 0;
  // Drops the present and future unmatched messages of all operations below `operation`.
  virtual void Retire(std::uint64_t operation) = 0;

  virtual bool has_completions() const = 0;  // one atomic load
  // Appends the completions since the last call.
  virtual void TakeCompletions(std::vector<Completion>& completions) = 0;

  // Returns how many bytes a caller must keep in flight to fill the links. More than that only
  // makes its buffers leave the processor's cache. The estimate follows the round trips. One
  // load.
  virtual std::uint64_t window_bytes() const { return UINT64_MAX; }

  // Connects to `peer` and exchanges heartbeats with it while this endpoint is open. The transport
  // fails a watched peer that stays silent for the heartbeat timeout.
  virtual void Watch(int peer) = 0;
};

struct EndpointOptions {
  std::uint64_t context = 0;  // equal on all members, and never reused in the job
  // Selects the security mode of the control plane instead of the data plane. Equal on all members.
  bool is_control = false;
  // If set, a receive opens no connection, so it does not notice a peer that never connects.
  bool is_passive = false;
  // If set, the owner posts no receives. Every message that arrives after Open, from any peer,
  // completes like a ReceiveAnySize with the id 0.
  bool receives_all = false;
  // The callbacks may be empty. They run on any thread that is inside the transport, without its
  // locks, so they may call this endpoint. Several threads may run them at the same time. They must
  // not wait for a peer or destroy an endpoint.
  //
  // Called after completions have been added. While the endpoint watches a peer, also called at
  // every heartbeat.
  std::function<void()> wake;
  // Called once if a watched peer fails, or has failed before Watch. Not called for a peer that has
  // closed its transport. The status is that of a Completion.
  std::function<void(int peer, const Status& cause)> on_peer_failure;
};

// The connections of one process, which all of its groups share. Thread-safe. Endpoints keep their
// transport alive.
class Transport {
 public:
  // While a scope exists, its thread promises to call Progress, and the transport's own thread does
  // not wake for messages. That saves a thread handoff per message.
  class PollingScope {
   public:
    explicit PollingScope(Transport* transport) : transport_(transport) {
      transport->BeginPolling();
    }
    ~PollingScope() { transport_->EndPolling(); }
    PollingScope(const PollingScope&) = delete;
    PollingScope& operator=(const PollingScope&) = delete;

   private:
    Transport* const transport_;
  };

  virtual ~Transport() = default;

  virtual std::unique_ptr<Endpoint> Open(EndpointOptions options) = 0;

  // Moves a bounded amount of data of all contexts, and returns whether there was any. It skips the
  // connections that other threads are using. Transfers also complete if no caller ever calls it.
  virtual bool Progress() = 0;

 protected:
  // Scopes may nest, and several threads may have one.
  virtual void BeginPolling() = 0;
  virtual void EndPolling() = 0;
};

}  // namespace hora
