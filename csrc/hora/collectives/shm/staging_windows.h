// Flow control for shared-memory collectives. A window is one of a rank's staging buffers on the
// board; it is unrelated to MPI windows.
#pragma once

#include <cstdint>
#include <memory>
#include <string_view>
#include <vector>

#include "hora/base/shared_timeout.h"
#include "hora/base/thread_pool.h"
#include "hora/base/wait.h"
#include "hora/collectives/chunks.h"
#include "hora/collectives/preemption.h"
#include "hora/collectives/shm/parallel_ranges.h"
#include "hora/shm/board.h"
#include "hora/shm/core_spreading.h"
#include "hora/tensor/rank_map.h"

namespace hora {

// Options for one rank's end of a lane.
struct ShmLaneOptions {
  Lane lane = Lane::kBulk;
  int rank = 0;
  WaitPolicy wait;
  SharedTimeout timeout = std::chrono::seconds(300);  // for each wait within a collective
  RankMap global_ranks;                 // indexed by the ranks of the board, for errors
  PreemptionHooks preemption;           // may be empty
  std::shared_ptr<ThreadPool> threads;  // for large collectives; may be null
  int min_own_cores = 1;                // of any rank on the host; equal on all ranks
};

// Collectives run in steps. All ranks number the steps of a lane identically, across calls, and
// step s uses window s % kWindowsPerRank of each rank. Each rank publishes two counters:
//   copied = c   the rank has filled its windows for all steps before c;
//   reduced = c  the rank has finished with the *other* ranks' windows for all steps before c.
//
// Invariant: a rank publishes `copied` for step t only after it has finished with its peers'
// windows for all steps before t - kLookAhead. Each algorithm documents how it ensures this. It
// also holds across calls, because a rank runs one call at a time.
//
// A peer has therefore released all steps before max(reduced, copied - kLookAhead - 1), and a rank
// refills its window for step s only once every peer has released step s - kWindowsPerRank.
// Algorithms in which all ranks publish `copied` at every step need not publish `reduced`, and with
// four windows they never block in Acquire: a rank that fills step s has finished step s - 2, so
// all ranks have filled step s - 2, so all ranks have released step s - 4.
//
// This cannot deadlock: releasing step t requires all ranks to have filled t, and filling t + 1
// requires all ranks to have released t - 3. Both depend only on earlier steps.
//
// Not thread-safe. Await* and Acquire each block for at most `timeout`. They fail
// with the abort reason, or with kStalled and the lagging ranks.
class StagingWindows {
 public:
  static constexpr std::uint64_t kLookAhead = 1;

  StagingWindows(std::shared_ptr<Board> board, ShmLaneOptions options);

  int self() const { return options_.rank; }
  int size() const { return static_cast<int>(peers_.size()); }
  std::size_t window_bytes() const { return window_bytes_; }  // a multiple of 64
  // Bytes of a window used per step; a multiple of 64. All ranks must set the same value, between
  // collectives. 0 selects DefaultChunkBytes(); other values are rounded and clamped to fit.
  std::size_t chunk_bytes() const { return chunk_bytes_; }
  void set_chunk_bytes(std::uint64_t bytes);
  // Returns the step size for a call that passes `bytes` through each window in one direction.
  std::size_t ChunkBytesFor(std::uint64_t bytes) const;
  Chunks Split(std::uint64_t bytes) const { return Chunks::Of(bytes, ChunkBytesFor(bytes)); }
  // Returns a fixed size for each thread, at most one window. The size is large if there are two
  // ranks, or if ranks share cores (each step then costs a context switch). Otherwise it is small,
  // so that the windows in use fit into a core's cache.
  std::size_t DefaultChunkBytes() const;

  // Reserves `steps` steps for a new collective and returns the first. `op_name` is for errors.
  std::uint64_t Begin(std::string_view op_name, std::uint64_t steps);

  std::byte* Window(int rank, std::uint64_t step) const;
  ParallelRanges& ranges() { return ranges_; }  // runs the local work of a step

  // Runs urgent work, if any. Call between the steps of a long operation.
  Status YieldToUrgent();
  // Yields to urgent work, then waits until this rank may refill its window for `step`.
  Status Acquire(std::uint64_t step);
  // Prefetches the first `bytes` of this rank's window for writing; useful before a wait. A short
  // copy-in spends most of its time invalidating the readers' cached copies of these lines.
  void PrefetchWindow(std::uint64_t step, std::size_t bytes) const;
  void PublishCopied(std::uint64_t step);
  void PublishReduced(std::uint64_t step);
  Status AwaitCopied(std::uint64_t step);  // waits for all ranks
  Status AwaitCopied(int rank, std::uint64_t step);
  Status AwaitReduced(std::uint64_t step);  // waits for all ranks

 private:
  // Cached counters of a rank. The shared flags are reloaded only if the cached value is too low.
  struct Peer {
    LaneFlags* flags = nullptr;
    std::uint64_t copied = 0;
    std::uint64_t reduced = 0;

    bool HasCopied(std::uint64_t count);
    bool HasReduced(std::uint64_t count);
    bool HasReleased(std::uint64_t count);
  };

  template <class Ready>
  Status AwaitPeers(std::string_view phase, std::uint64_t step, int first, int last, Ready ready);
  bool ShouldYield() const { return preemptible_ && options_.preemption.requested(); }
  Status StallError(std::string_view phase, std::uint64_t step,
                    const std::vector<int>& lagging) const;

  std::shared_ptr<Board> board_;
  const ShmLaneOptions options_;
  const CoreTable cores_;
  ParallelRanges ranges_;
  const bool preemptible_;
  const std::size_t window_bytes_;
  std::size_t chunk_bytes_;
  std::vector<Peer> peers_;  // indexed by rank, including this one
  std::uint64_t next_step_ = 0;
  std::string_view op_name_;
};

}  // namespace hora
