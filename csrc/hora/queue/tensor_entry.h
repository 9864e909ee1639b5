// A submitted operation with its tensors and its handle.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <span>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/rank_set.h"
#include "hora/cuda/device_memory.h"
#include "hora/queue/footprint.h"
#include "hora/queue/handle.h"
#include "hora/tensor/tensor_view.h"
#include "hora/wire/request.h"

namespace hora {

// One tensor of a submission.
struct TensorPair {
  TensorView input;  // data is null for barrier, join, and broadcast on non-root ranks
  // Data is null for barrier and join. Optional for allgather and alltoall: a result that fits is
  // written here, and the tensor's Gathered in the Outcome is then empty.
  TensorView output;
};

// The place of an entry among the calls of a torch.distributed group.
struct GroupCall {
  std::uint64_t number = 0;  // see CallSequence; 0 for any other operation
  // The group rank of the root of a reduce, which runs as an allreduce, or of a gather or scatter,
  // which run as an alltoall. Otherwise -1.
  int root = -1;
  bool flows_to_root = false;                          // true for a reduce and a gather
  bool is_early = false;                               // see TensorQueue::CompleteEarly
  std::shared_ptr<std::vector<std::byte>> input_copy;  // replaces the caller's memory
  Footprint footprint;                                 // set by the queue
};

// What the queue records about an entry for stall warnings and reports.
struct PendingInfo {
  TimePoint since{};  // submission time, accurate to a few milliseconds
  RankSet missing;    // see TensorQueue::SetMissing
};

// The submitter must keep the tensors alive until the handle is done, and device tensors until the
// device has reached Outcome::on_device.
struct TensorEntry {
  Request request;
  TensorView input;  // the first tensor's input; see TensorPair
  TensorView output;
  std::vector<TensorPair> rest;      // the remaining tensors of a group
  std::vector<std::int64_t> splits;  // alltoall: rows for each rank of the set
  // If not empty, one buffer per rank in place of the memory of `input` (alltoall, reducescatter)
  // or `output` (allgather, alltoall), for an operation on one tensor. Outputs must not overlap the
  // input, except that an allgather's input may be this rank's part. If the data from a rank does
  // not match the size of its output part, the operation fails on this rank and writes no output.
  std::vector<std::span<std::byte>> input_parts;
  std::vector<std::span<std::byte>> output_parts;
  GroupCall call;
  EventPool::Lease ready;  // device work waits for this event; may be null
  std::shared_ptr<Handle> handle;
  // If set, TensorQueue::Drain calls it, before the engine reads the input. The submitter can thus
  // leave the writing of the input to the engine's thread. It must not throw.
  std::function<void()> write_input;
  PendingInfo pending;

  std::size_t input_bytes() const {
    std::size_t bytes = input.nbytes();
    for (const TensorPair& pair : rest) bytes += pair.input.nbytes();
    return bytes;
  }
};

}  // namespace hora
