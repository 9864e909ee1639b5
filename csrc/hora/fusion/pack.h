// Builds the byte streams through which a collective reads and writes a batch's tensors.
#pragma once

#include <span>
#include <vector>

#include "hora/fusion/fusion_plan.h"
#include "hora/tensor/byte_stream.h"
#include "hora/tensor/tensor_view.h"

namespace hora {

// The input and output of one tensor of a batch on this rank. They may be the same memory.
struct MemberBuffers {
  TensorView input;
  TensorView output;
  // If not empty, one buffer per rank in place of a reducescatter's input or an allgather's output.
  std::span<const std::span<std::byte>> parts = {};
};

// Returns one stream that covers all inputs. For reducescatter, stream r covers rank r's rows of
// every tensor instead. `buffers` is in the order of batch.members. Not for alltoall.
std::vector<ByteStream> InputStreams(const Batch& batch, std::span<const SharedResponse> agreed,
                                     std::span<const MemberBuffers> buffers, int size);

// Returns one stream that covers all outputs. For allgather, stream r covers the rows that rank r
// contributes to every output instead. Not for alltoall.
std::vector<ByteStream> OutputStreams(const Batch& batch, std::span<const SharedResponse> agreed,
                                      std::span<const MemberBuffers> buffers, int size);

// Splits an alltoall tensor into consecutive streams; stream i has rows[i] rows.
std::vector<ByteStream> SplitByRows(const TensorView& view, std::span<const std::int64_t> rows);

// Returns one stream per buffer.
std::vector<ByteStream> StreamPerBuffer(std::span<const std::span<std::byte>> buffers);

}  // namespace hora
