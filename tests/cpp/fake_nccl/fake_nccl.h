// Fault injection and counters of the fake NCCL.
#pragma once

#include <atomic>

#include "hora/collectives/nccl/nccl_api.h"

namespace hora {

// Faults apply to `rank`, or to all ranks if it is -1. The *_at fields select an operation by its
// 1-based index on each communicator; 0 disables the fault.
struct FakeNcclFaults {
  std::atomic<int> rank{-1};
  std::atomic<int> block_at{0};                                   // in ncclGroupEnd, until aborted
  std::atomic<int> hang_at{0};                                    // until aborted
  std::atomic<int> fail_at{0};                                    // when it is enqueued
  std::atomic<int> fail_async_at{0};                              // on the stream, which then hangs
  std::atomic<nccl::Result> failure{nccl::Result::kSystemError};  // the error for these two
  // The results of these calls; kSuccess disables the fault.
  std::atomic<nccl::Result> unique_id{nccl::Result::kSuccess};
  std::atomic<nccl::Result> creation{nccl::Result::kSuccess};
  std::atomic<nccl::Result> allocation{nccl::Result::kSuccess};
  std::atomic<bool> creation_hangs{false};  // until aborted
  struct End {                              // these hang until cleared
    std::atomic<bool> abort_hangs{false};
    std::atomic<bool> finalize_hangs{false};
  } end;
  std::atomic<bool> registration{false};

  void Clear() {
    rank = -1;
    block_at = hang_at = fail_at = fail_async_at = 0;
    failure = nccl::Result::kSystemError;
    unique_id = creation = allocation = nccl::Result::kSuccess;
    creation_hangs = end.abort_hangs = end.finalize_hangs = registration = false;
  }
};

// One per process, returned by the exported function `fake_nccl_control`. Thread-safe.
struct FakeNcclControl {
  std::atomic<int> version{22809};
  std::atomic<bool> non_blocking{false};  // like NCCL_COMM_BLOCKING=0
  std::atomic<int> polls{0};     // in-progress results before a non-blocking call completes
  std::atomic<int> delay_us{0};  // added to every operation on its stream
  FakeNcclFaults faults;         // take effect at the next call

  // Live objects. A nonzero count at the end of a test is a leak.
  std::atomic<int> communicators{0};
  std::atomic<int> registrations{0};
  std::atomic<int> allocations{0};
  // Event counts.
  std::atomic<int> operations{0};
  std::atomic<int> aborts{0};
  std::atomic<int> queries{0};  // calls of ncclCommGetAsyncError
  std::atomic<int> late{0};     // operations launched while the previous group was in progress
};

using FakeNcclControlOf = FakeNcclControl* (*)();  // of "fake_nccl_control"

}  // namespace hora
