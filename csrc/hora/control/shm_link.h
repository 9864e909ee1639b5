// A Link through a pair of rings on the host's board.
#pragma once

#include <atomic>
#include <cstddef>
#include <memory>
#include <vector>

#include "hora/control/framing.h"
#include "hora/control/link.h"
#include "hora/shm/board.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Keeps the board alive. Buffers are reused, so the steady state does not allocate.
class ShmLink final : public Link {
 public:
  // A rank sends to its parent through its up ring and receives through its down ring. `ranks` maps
  // the board's ranks to global ranks for error messages.
  static std::unique_ptr<ShmLink> ToParent(std::shared_ptr<Board> board, int self, int parent,
                                           const RankMap& ranks = {});
  static std::unique_ptr<ShmLink> ToChild(std::shared_ptr<Board> board, int self, int child,
                                          const RankMap& ranks = {});

  Status Send(std::span<const std::byte> frame, bool urgent) override;
  bool Flush() override;
  bool Receive(std::vector<std::byte>& frame) override;
  bool NeedsAttention() const override;
  const Status& status() const override { return status_; }

 private:
  ShmLink(std::shared_ptr<Board> board, int neighbor, int neighbor_rank, ByteRing outgoing,
          ByteRing incoming);

  std::size_t ReadSome(std::span<std::byte> to);
  void CheckRing(const ByteRing& ring, const char* direction);

  std::shared_ptr<Board> board_;
  int neighbor_;       // local rank
  int neighbor_rank_;  // global rank
  ByteRing outgoing_;
  ByteRing incoming_;
  UnsentBytes unsent_;
  bool unsent_urgent_ = false;  // flushing unsent_ must wake an idle neighbor too
  std::atomic<bool> has_unsent_ = false;
  FrameReader reader_;
  Status status_;
};

}  // namespace hora
