// Detects the death of ranks on the same host by watching their sockets.
#pragma once

#include <memory>
#include <stop_token>
#include <thread>
#include <vector>

#include "hora/membership/local/host_group.h"
#include "hora/shm/board.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Owns the peer sockets and one thread, which never takes the GIL. If a peer's socket closes
// without a shutdown message, aborts the board within milliseconds with a kPeerFailed error naming
// the rank and its pid. If the thread fails, it also aborts the board, or the group could hang.
//
// Each death and shutdown is also recorded in the board's RankPresence, for the job's other groups.
// Those groups may outlive the host's first rank, to which all sockets lead. The thread therefore
// holds a robust mutex, which the kernel releases at its death, and tests the mutexes of the other
// ranks: once a second, and every 20 ms after the first rank has ended.
class Liveness {
 public:
  // `first_rank` is the rank with index 0 on the board.
  // Throws std::system_error if the thread cannot start; the peers then see this rank as dead.
  Liveness(int rank, std::vector<PeerSocket> peers, std::shared_ptr<Board> board,
           RankMap global_ranks = {}, int first_rank = 0);
  ~Liveness();  // without SendShutdown, the peers see this rank as dead
  Liveness(const Liveness&) = delete;
  Liveness& operator=(const Liveness&) = delete;

  // Returns the error that reports the death of a rank.
  static Status DeathOf(int global_rank, int pid);

  // Notifies the peers that the coming disconnect is intentional. Thread-safe; does not block.
  void SendShutdown();

  // Closes the sockets in a forked child, so that peers still detect the parent's death.
  // Async-signal-safe. The object must not be used or destroyed afterwards.
  void CloseInForkedChild() noexcept;

 private:
  void Run(const std::stop_token& stop);
  void Watch(const std::stop_token& stop);
  bool IsAlive(const PeerSocket& peer);
  bool TestLifetimes();
  void RecordDeath(int rank, int pid, const Status& cause);
  void RecordEnd(int rank, RankState end);
  RankPresence& presence(int rank) const { return board_->presence(rank - first_rank_); }

  const int rank_;
  const int first_rank_;
  const RankMap global_ranks_;  // for errors
  const std::vector<PeerSocket> peers_;
  const std::shared_ptr<Board> board_;
  int stop_fd_ = -1;  // an eventfd that wakes the thread to check the stop token
  std::jthread thread_;
};

}  // namespace hora
