// A MessageStream over a pair of ring buffers on the host's board.
#pragma once

#include <memory>

#include "hora/collectives/p2p/message_stream.h"
#include "hora/shm/board.h"

namespace hora {

// Keeps the board alive. Rings the peer's doorbell after writing data or freeing space.
class ShmStream final : public MessageStream {
 public:
  // `self` and `other` are ranks on the board.
  ShmStream(std::shared_ptr<Board> board, int self, int other);

  Result<std::size_t> Write(std::span<const std::byte> head,
                            std::span<const std::byte> body) override;
  Result<bool> Flush() override { return true; }
  Result<std::size_t> Read(std::span<std::byte> into) override;
  bool can_write() const override { return !outgoing_.full(); }
  bool can_read() const override { return !incoming_.empty(); }
  bool has_left() const override { return incoming_.closed(); }
  void Close() override;

 private:
  Doorbell& bell() const { return board_->flags(other_).doorbell; }

  const std::shared_ptr<Board> board_;
  const int other_;
  ByteRing outgoing_;
  ByteRing incoming_;
};

}  // namespace hora
