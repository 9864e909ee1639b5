// Single-host collectives over one lane of the shared-memory board.
#pragma once

#include <memory>

#include "hora/collectives/collective_backend.h"
#include "hora/collectives/shm/algorithms.h"
#include "hora/collectives/shm/staging_windows.h"
#include "hora/shm/board.h"

namespace hora {

// Streams a batch through the staging windows in steps of at most window_bytes. See StagingWindows
// for the flow control, and each algorithm's file for the contents of a window.
//
// Shares ownership of the board. Not thread-safe. After a failure the ranks' step counters no
// longer match, so every later call returns the same status.
class ShmBackend final : public CollectiveBackend {
 public:
  ShmBackend(std::shared_ptr<Board> board, ShmLaneOptions options);

  std::string_view name() const override { return "shm"; }
  bool Supports(const OpParams& params) const override;
  // Applies chunk_bytes and small_allreduce_bytes. The initial values are
  // StagingWindows::DefaultChunkBytes() and kDefaultSmallBytes.
  void Retune(const Tuning& tuning) override;
  Status Execute(CollectiveCall& call) override;

 private:
  StagingWindows windows_;
  ReduceState reduce_;
  Status failure_;
};

}  // namespace hora
