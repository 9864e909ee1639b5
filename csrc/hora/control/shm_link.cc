#include "hora/control/shm_link.h"

#include <algorithm>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/format.h"

namespace hora {

std::unique_ptr<ShmLink> ShmLink::ToParent(std::shared_ptr<Board> board, int self, int parent,
                                           const RankMap& ranks) {
  Check(self != parent && parent >= 0 && parent < board->size(), "invalid parent rank");
  ByteRing up = board->UpRing(self);
  ByteRing down = board->DownRing(self);
  return std::unique_ptr<ShmLink>(
      new ShmLink(std::move(board), parent, ranks.Of(parent), up, down));
}

std::unique_ptr<ShmLink> ShmLink::ToChild(std::shared_ptr<Board> board, int self, int child,
                                          const RankMap& ranks) {
  Check(self != child && self >= 0 && self < board->size(), "invalid child rank");
  ByteRing up = board->UpRing(child);
  ByteRing down = board->DownRing(child);
  return std::unique_ptr<ShmLink>(new ShmLink(std::move(board), child, ranks.Of(child), down, up));
}

ShmLink::ShmLink(std::shared_ptr<Board> board, int neighbor, int neighbor_rank, ByteRing outgoing,
                 ByteRing incoming)
    : board_(std::move(board)),
      neighbor_(neighbor),
      neighbor_rank_(neighbor_rank),
      outgoing_(outgoing),
      incoming_(incoming),
      reader_(MakeControlFrameReader(neighbor_rank)) {}

Status ShmLink::Send(std::span<const std::byte> frame, bool urgent) {
  if (Status status = CheckFrame(frame, neighbor_rank_); !status.ok()) return status;
  const FramePrefix prefix = PrefixOf(frame);
  std::size_t sent = 0;
  if (Flush()) sent = outgoing_.Write(prefix, frame);
  CheckRing(outgoing_, "to");
  if (!status_.ok()) return status_;
  if (sent < prefix.size() + frame.size()) {
    unsent_.Append(std::span(prefix).subspan(std::min(sent, prefix.size())));
    unsent_.Append(frame.subspan(sent - std::min(sent, prefix.size())));
    unsent_urgent_ = unsent_urgent_ || urgent;
    has_unsent_.store(true);
  }
  // Ring the doorbell even if nothing was written: the neighbor must drain the full buffer.
  board_->flags(neighbor_).doorbell.Ring(urgent);
  return Status::Ok();
}

bool ShmLink::Flush() {
  if (unsent_.empty()) return true;
  const std::size_t sent = outgoing_.Write(unsent_.bytes());
  CheckRing(outgoing_, "to");
  if (sent == 0) return false;
  unsent_.Drop(sent);
  board_->flags(neighbor_).doorbell.Ring(unsent_urgent_);
  if (!unsent_.empty()) return false;
  unsent_urgent_ = false;
  has_unsent_.store(false);
  return true;
}

bool ShmLink::Receive(std::vector<std::byte>& frame) {
  if (!status_.ok()) return false;
  return reader_.Receive([this](std::span<std::byte> to) { return ReadSome(to); }, frame, status_);
}

std::size_t ShmLink::ReadSome(std::span<std::byte> to) {
  const std::size_t count = incoming_.Read(to);
  if (incoming_.writer_may_wait()) board_->flags(neighbor_).doorbell.Ring(/*urgent=*/true);
  CheckRing(incoming_, "from");
  return count;
}

void ShmLink::CheckRing(const ByteRing& ring, const char* direction) {
  if (!ring.broken() || !status_.ok()) return;
  status_ = Error(StatusCode::kInternal,
                  "the control ring {} rank {} is broken: its positions are out of range",
                  direction, neighbor_rank_);
}

bool ShmLink::NeedsAttention() const {
  return !incoming_.empty() || (has_unsent_.load() && !outgoing_.full());
}

}  // namespace hora
