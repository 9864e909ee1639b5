// A Link over the transport, to the first rank of another host.
#pragma once

#include <cstddef>
#include <utility>
#include <vector>

#include "hora/control/link.h"
#include "hora/net/transport/peer_messages.h"

namespace hora {

// Sends each frame as one message. A lost connection is not an error here: the neighbor may have
// shut down cleanly, and AbortRelay reports a neighbor that has died.
class NetworkLink final : public Link {
 public:
  // `peer` is the neighbor's rank in the transport, and `name` its global rank, for errors.
  NetworkLink(Transport& transport, EndpointOptions options, int peer, int name)
      : messages_(transport, std::move(options), peer), name_(name) {}

  Status Send(std::span<const std::byte> frame, bool urgent) override;
  bool Flush() override { return true; }  // the transport needs no further call
  bool IsDrained() override;
  bool Receive(std::vector<std::byte>& frame) override { return messages_.Receive(frame); }
  bool NeedsAttention() const override { return messages_.NeedsPoll() || messages_.has_message(); }
  const Status& status() const override { return status_; }

 private:
  PeerMessages messages_;
  const int name_;
  const Status status_;
};

}  // namespace hora
