#include "hora/collectives/p2p/shm_stream.h"

#include <utility>

#include "hora/base/format.h"

namespace hora {
namespace {

Status CorruptRingError(int local_rank) {
  return Error(StatusCode::kInternal,
               "the shared-memory message ring of local rank {} is corrupt: its positions are out "
               "of range",
               local_rank);
}

}  // namespace

ShmStream::ShmStream(std::shared_ptr<Board> board, int self, int other)
    : board_(std::move(board)),
      other_(other),
      outgoing_(board_->MessageRing(self, other)),
      incoming_(board_->MessageRing(other, self)) {}

Result<std::size_t> ShmStream::Write(std::span<const std::byte> head,
                                     std::span<const std::byte> body) {
  const std::size_t taken = outgoing_.Write(head, body);
  if (outgoing_.broken()) return Fail(CorruptRingError(other_));
  if (taken != 0) bell().Ring(/*urgent=*/false);
  return taken;
}

Result<std::size_t> ShmStream::Read(std::span<std::byte> into) {
  const std::size_t count = incoming_.Read(into);
  if (incoming_.broken()) return Fail(CorruptRingError(other_));
  if (incoming_.writer_may_wait()) bell().Ring(/*urgent=*/false);
  return count;
}

void ShmStream::Close() {
  outgoing_.Close();
  bell().Ring(/*urgent=*/false);
}

}  // namespace hora
