#include "hora/net/transport/peer_messages.h"

#include <span>
#include <utility>

namespace hora {

PeerMessages::PeerMessages(Transport& transport, EndpointOptions options, int peer)
    : peer_(peer), endpoint_(transport.Open(std::move(options))) {
  endpoint_->ReceiveAnySize(peer_, {}, kReceiveId);
  endpoint_->Flush();
}

void PeerMessages::Send(Message message) {
  Message& kept = unsent_[++sends_] = std::move(message);
  unsent_count_.store(unsent_.size());
  endpoint_->Send(peer_, {}, ByteStream({std::span(kept)}), sends_);
  endpoint_->Flush();
  Poll();
}

bool PeerMessages::Receive(Message& message) {
  Poll();
  if (!has_message_.exchange(false)) return false;
  message = std::move(arrived_);
  // Only one receive is posted at a time, so the transport bounds the unread messages.
  endpoint_->ReceiveAnySize(peer_, {}, kReceiveId);
  endpoint_->Flush();
  return true;
}

void PeerMessages::Poll() {
  if (!NeedsPoll()) return;
  endpoint_->TakeCompletions(completions_);
  for (Completion& done : completions_) {
    if (done.id != kReceiveId) {
      unsent_.erase(done.id);
      if (send_status_.ok()) send_status_ = std::move(done.status);
    } else if (done.status.ok()) {
      arrived_ = std::move(done.payload);
      has_message_.store(true);
    } else {
      status_ = std::move(done.status);
    }
  }
  completions_.clear();
  unsent_count_.store(unsent_.size());
}

}  // namespace hora
