#include "hora/collectives/p2p/shm_stream.h"

#include <utility>

#include "hora/base/format.h"

namespace hora {
namespace {

Status Broken(int place) {
  return Error(StatusCode::kInternal,
               "the ring for messages of rank {} of this host is broken: its positions are out of "
               "range",
               place);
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
  if (outgoing_.broken()) return Fail(Broken(other_));
  if (taken != 0) bell().Ring(/*urgent=*/false);
  return taken;
}

Result<std::size_t> ShmStream::Read(std::span<std::byte> into) {
  const std::size_t given = incoming_.Read(into);
  if (incoming_.broken()) return Fail(Broken(other_));
  if (incoming_.writer_may_wait()) bell().Ring(/*urgent=*/false);
  return given;
}

void ShmStream::Close() {
  outgoing_.Close();
  bell().Ring(/*urgent=*/false);
}

}  // namespace hora
