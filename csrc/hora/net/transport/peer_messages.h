// An ordered sequence of messages to and from one peer, for senders that cannot lend their memory.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <vector>

#include "hora/base/status.h"
#include "hora/net/transport/transport.h"

namespace hora {

// Owns an endpoint and the messages in flight. Never blocks. The const methods that return no
// Status are thread-safe; the others need external synchronization.
class PeerMessages {
 public:
  using Message = std::vector<std::byte>;

  // The context must be used for this pair of ranks only.
  PeerMessages(Transport& transport, EndpointOptions options, int peer);

  void Send(Message message);
  // Replaces `message` with the next one. Returns false if none has arrived.
  bool Receive(Message& message);
  // Releases the messages that have left, and makes an arrived message available.
  void Poll();

  bool NeedsPoll() const { return endpoint_->has_completions(); }
  bool has_message() const { return has_message_.load(); }
  std::size_t unsent() const { return unsent_count_.load(); }
  // Returns the connection's error, once all messages that arrived before it have been received.
  const Status& status() const { return status_; }
  const Status& send_status() const { return send_status_; }  // of the first send that has failed

 private:
  static constexpr std::uint64_t kReceiveId = 0;

  const int peer_;
  std::map<std::uint64_t, Message> unsent_;  // by completion id
  std::uint64_t sends_ = 0;
  Message arrived_;
  std::vector<Completion> completions_;
  std::atomic<bool> has_message_{false};
  std::atomic<std::size_t> unsent_count_{0};
  Status status_;
  Status send_status_;
  const std::unique_ptr<Endpoint> endpoint_;  // declared last: it reads unsent_
};

}  // namespace hora
