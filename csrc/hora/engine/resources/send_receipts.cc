#include "hora/engine/resources/send_receipts.h"

#include <cstdint>
#include <utility>

#include "hora/base/hash.h"

namespace hora {
namespace {

constexpr std::uint64_t kReceiptContext = HashCombine(0, "receipts");
constexpr std::uint64_t kReceiptReceiveId = 0, kReceiptSendId = 1;
// Bounds the traffic. A timeout may start this much too early.
constexpr Duration kReceiptInterval = std::chrono::milliseconds(20);

}  // namespace

SendReceipts::SendReceipts(int rank, HostLayout layout, std::shared_ptr<Board> host,
                           Transport* transport)
    : rank_(rank),
      layout_(std::move(layout)),
      host_(std::move(host)),
      peers_(static_cast<std::size_t>(layout_.size())) {
  if (layout_.hosts() == 1) return;
  owner_ = transport->Open(
      {.context = kReceiptContext, .is_passive = true, .wake = [this] { OnWake(); }});
  endpoint_ = owner_.get();
}

std::atomic<TimePoint>& SendReceipts::LastReceiptOf(int local_peer) const {
  return host_->presence(layout_.local_of(local_peer)).last_receipt;
}

void SendReceipts::OnSend(int peer) {
  last_send_.store(Now(), std::memory_order_relaxed);
  if (IsLocal(peer) || peers_[static_cast<std::size_t>(peer)].has_posted_receive.exchange(true)) {
    return;
  }
  endpoint_->Receive(peer, {}, {}, kReceiptReceiveId);
}

void SendReceipts::OnReceive(int peer) {
  std::atomic<TimePoint>& next = peers_[static_cast<std::size_t>(peer)].next_receipt;
  const TimePoint now = Now();
  if (now < next.load()) return;
  next.store(now + kReceiptInterval);
  if (IsLocal(peer)) return LastReceiptOf(peer).store(now);
  endpoint_->Send(peer, {}, {}, kReceiptSendId);
  endpoint_->Flush();
}

void SendReceipts::OnWake() {
  std::vector<Completion> completions;
  endpoint_->TakeCompletions(completions);
  for (const Completion& done : completions) {
    if (done.id != kReceiptReceiveId || !done.status.ok()) continue;
    LastReceiptOf(rank_).store(Now());
    endpoint_->Receive(done.peer, {}, {}, kReceiptReceiveId);
    endpoint_->Flush();
  }
}

TimePoint SendReceipts::StartOfTimeout(TimePoint began) const {
  if (began < last_send_.load()) return began;
  const TimePoint receipt = LastReceiptOf(rank_).load();
  // A peer in another time namespace may have written a time in the future.
  return began < receipt && receipt <= Now() ? receipt : began;
}

}  // namespace hora
