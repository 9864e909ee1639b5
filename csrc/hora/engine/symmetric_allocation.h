// Collective allocation of symmetric memory for one process set.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string_view>

#include "hora/base/mutex.h"
#include "hora/base/result.h"
#include "hora/engine/process_set.h"
#include "hora/shm/board.h"
#include "hora/shm/symmetric_memory.h"

namespace hora {

// Shares ownership of the process set and the host's board. Thread-safe; calls are serialized.
class SymmetricAllocator {
 public:
  // Allocates in the shared-memory file of `host`. `timeout` limits each wait for other ranks.
  SymmetricAllocator(std::shared_ptr<Board> host, std::shared_ptr<ProcessSet> set, Duration timeout)
      : host_(std::move(host)), set_(std::move(set)), timeout_(timeout) {}

  // Collective over the set: all ranks make the same calls in the same order. `description` is used
  // in errors. Returns null for zero bytes or a single rank. Blocks until every rank may use the
  // memory. A failure is the same on every rank and changes nothing: kMismatch if the requests
  // differ, and kResource if out of memory.
  Result<std::shared_ptr<SymmetricMemory>> Allocate(std::size_t bytes,
                                                    std::string_view description);

 private:
  Status CheckSameRequest(const std::string& name, std::size_t bytes, std::string_view description);

  const std::shared_ptr<Board> host_;
  const std::shared_ptr<ProcessSet> set_;
  const Duration timeout_;
  Mutex mutex_;                                      // held for a whole allocation
  std::uint64_t count_ HORA_GUARDED_BY(mutex_) = 0;  // allocations so far, equal on all ranks
  std::shared_ptr<SymmetricHeap> heap_ HORA_GUARDED_BY(mutex_);  // created on first use
  bool announced_ HORA_GUARDED_BY(mutex_) = false;               // the set uses the heap
};

}  // namespace hora
