// The ranks of one host as simulated processes that share a board.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <span>
#include <vector>

#include "hora/base/wait.h"
#include "hora/shm/board.h"
#include "scheduler/scheduler.h"
#include "shm_sim/memory_model.h"

namespace hora::sim {

// Owns the board, the tensor memory of the ranks, and the MemoryModel that observes both. The seed
// selects the number of ranks, the window size and the wait policy.
class SimulatedHost {
 public:
  static constexpr std::size_t kTensorBytes = 64u << 10;  // per rank
  static constexpr Duration kTimeout = std::chrono::seconds(60);

  explicit SimulatedHost(Scheduler& scheduler);

  int size() const { return board_->size(); }
  const std::shared_ptr<Board>& board() const { return board_; }
  const WaitPolicy& wait() const { return wait_; }
  // Returns the rank's tensor memory, which is page-aligned and follows that of the previous rank.
  std::span<std::byte> tensors(int rank) const;

  // Runs `body` on every rank and waits for all of them. Call once.
  void RunRanks(const std::function<void(int rank)>& body);

  // Runs one round on the calling rank. The round fails as a lost wakeup if it ends long after the
  // last rank has begun it. Ranks pause after some rounds, so that the next round does not hide a
  // lost wakeup by ringing the doorbells again.
  void RunRound(int round, const std::function<void()>& body);

 private:
  Scheduler& scheduler_;
  const std::shared_ptr<Board> board_;
  const WaitPolicy wait_;
  const std::uint64_t pause_seed_;
  std::byte* const tensors_;
  MemoryModel memory_;
  std::vector<TimePoint> last_begin_;  // by round
};

}  // namespace hora::sim
