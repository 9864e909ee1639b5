#include "hora/membership/health/abort_relay.h"

#include <algorithm>
#include <span>
#include <utility>

#include "hora/base/format.h"
#include "hora/membership/health/abort_message.h"

namespace hora {
namespace {

constexpr std::uint64_t kAbortReceiveId = 0, kAbortSendId = 1;

}  // namespace

AbortRelay::AbortRelay(Transport& transport, std::uint64_t context, std::vector<Neighbor> neighbors,
                       std::shared_ptr<Board> board, std::function<void()> on_abort)
    : neighbors_(std::move(neighbors)), board_(std::move(board)), on_abort_(std::move(on_abort)) {
  owner_ = transport.Open(
      {.context = context,
       .is_control = true,
       .is_passive = true,
       .wake = [this] { OnWake(); },
       .on_peer_failure = [this](int peer,
                                 const Status& cause) { FailNeighbor(peer, cause.message()); }});
  endpoint_ = owner_.get();
  for (const Neighbor& each : neighbors_) endpoint_->ReceiveAnySize(each.peer, {}, kAbortReceiveId);
  endpoint_->Flush();
}

void AbortRelay::Watch() {
  for (const Neighbor& each : neighbors_) endpoint_->Watch(each.peer);
}

// Also runs at every heartbeat, which forwards an abort even if all threads of the group are stuck.
void AbortRelay::OnWake() {
  std::vector<Completion> completions;
  endpoint_->TakeCompletions(completions);
  for (const Completion& done : completions) {
    if (done.id != kAbortReceiveId || !done.status.ok()) continue;
    const Result<AbortMessage> message = DecodeAbortMessage(done.payload);
    if (message) {
      AbortBoard(message->origin, message->cause);
    } else {
      FailNeighbor(done.peer, message.error().message());
    }
  }
  // Sending may call this method again.
  if (board_->aborted() && !has_begun_sending_.load()) BroadcastAbort();
}

// After an abort this may be a secondary failure; the board keeps the first cause.
void AbortRelay::FailNeighbor(int peer, const std::string& symptom) {
  OnWake();  // the neighbor may have sent the root cause before it exited
  const Neighbor& failed = *std::ranges::find(neighbors_, peer, &Neighbor::peer);
  AbortBoard(failed.name, Error(StatusCode::kPeerFailed,
                                "rank {}, the first rank of host {}, {}. Check that host and "
                                "the network connection to it",
                                failed.name, failed.host, symptom)
                              .WithReason(ErrorReason::kPeerExited, RankSet::Of(failed.name)));
}

void AbortRelay::AbortBoard(int origin, const Status& cause) {
  board_->Abort(origin, cause);
  BroadcastAbort();
  on_abort_();
}

// A caller does not rely on another thread that has only begun to send, because the caller may
// close the transport next. The neighbors ignore a second message.
void AbortRelay::BroadcastAbort() {
  if (has_sent_.load()) return;
  has_begun_sending_.store(true);
  if (const MutexLock lock(message_mutex_); message_.empty()) {
    message_ = Encode(AbortMessage{board_->abort_origin(), board_->abort_status()});
  }
  for (const Neighbor& each : neighbors_) {
    endpoint_->Send(each.peer, {}, ByteStream({std::span(message_)}), kAbortSendId);
  }
  has_sent_.store(true);
  endpoint_->Flush();
}

}  // namespace hora
