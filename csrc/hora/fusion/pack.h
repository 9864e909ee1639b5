// Builds the byte streams through which a collective reads and writes a batch's tensors.
#pragma once

#include <span>
#include <vector>

#include "hora/fusion/fusion_plan.h"
#include "hora/tensor/byte_stream.h"
#include "hora/tensor/tensor_view.h"

namespace hora {

// One member's memory on this rank. `output` may be the input's memory.
struct MemberBuffers {
  TensorView input;
  TensorView output;
};

// Returns one stream over the inputs or, for reducescatter, one stream per destination rank over
// that rank's rows of each member. `buffers` is in the order of batch.members. Not for alltoall.
std::vector<ByteStream> InputStreams(const Batch& batch, std::span<const SharedResponse> agreed,
                                     std::span<const MemberBuffers> buffers, int size);

// Returns one stream over the outputs or, for allgather, one stream per source rank over that
// rank's rows of each member's output. Not for alltoall.
std::vector<ByteStream> OutputStreams(const Batch& batch, std::span<const SharedResponse> agreed,
                                      std::span<const MemberBuffers> buffers, int size);

// Splits an alltoall tensor into consecutive streams; stream i has rows[i] rows.
std::vector<ByteStream> SplitByRows(const TensorView& view, std::span<const std::int64_t> rows);

}  // namespace hora
