// Partitioning of byte ranges among columns, and the sub-calls of a hierarchical collective.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>
#include <vector>

#include "hora/collectives/chunks.h"
#include "hora/collectives/collective_backend.h"
#include "hora/tensor/byte_stream.h"
#include "hora/tensor/host_layout.h"

namespace hora {

struct ByteRange {
  std::uint64_t begin = 0;
  std::uint64_t end = 0;

  std::uint64_t bytes() const { return end - begin; }
};

inline ByteRange Overlap(ByteRange a, ByteRange b) {
  const std::uint64_t begin = std::max(a.begin, b.begin);
  return {begin, std::max(begin, std::min(a.end, b.end))};
}

// Splits `range` evenly at cache lines. Returns the part of `column`, empty if column >= columns.
inline ByteRange ColumnRange(ByteRange range, int column, int columns) {
  const std::uint64_t lines = CeilDivide(range.bytes(), 64);
  const auto boundary = [&](int l) {
    const std::uint64_t line = lines * static_cast<std::uint64_t>(std::min(l, columns)) /
                               static_cast<std::uint64_t>(columns);
    return std::min(range.begin + line * 64, range.end);
  };
  return {boundary(column), boundary(column + 1)};
}

inline ByteRange StepRange(const EvenSplit& split, std::uint64_t step) {
  return {split.OffsetAt(step), split.OffsetAt(step + 1)};
}

// Builds a ByteStream from ranges of other streams and from spans.
class ByteStreamBuilder {
 public:
  ByteStreamBuilder& Add(ByteStream& stream, ByteRange range) {
    stream.ForEachSegment(range.begin, range.bytes(),
                          [this](std::span<std::byte> segment) { segments_.push_back(segment); });
    return *this;
  }
  ByteStreamBuilder& Add(std::span<std::byte> memory) {
    if (!memory.empty()) segments_.push_back(memory);
    return *this;
  }
  ByteStream Take() { return ByteStream(std::exchange(segments_, {})); }

 private:
  std::vector<std::span<std::byte>> segments_;
};

inline std::vector<ByteStream> BuildStreams(std::vector<ByteStreamBuilder>& parts) {
  std::vector<ByteStream> streams;
  for (ByteStreamBuilder& part : parts) streams.push_back(part.Take());
  return streams;
}

// Removes the first `bytes` bytes from `memory` and returns them.
inline std::span<std::byte> TakeFront(std::span<std::byte>& memory, std::size_t bytes) {
  return std::exchange(memory, memory.subspan(bytes)).first(bytes);
}

inline ByteStream PartOf(ByteStream& stream, ByteRange range) {
  return ByteStreamBuilder().Add(stream, range).Take();
}

// Returns the range of CollectiveCall::residuals that corresponds to `part` of the batch.
inline ByteRange ResidualRangeOf(ByteRange part, DType dtype) {
  const std::uint64_t element = SizeOf(dtype);
  return {part.begin / element * sizeof(float), part.end / element * sizeof(float)};
}

// Returns a call for one stage of `call` over `size` ranks, without scale factors and divisor.
inline CollectiveCall MakeSubCall(const CollectiveCall& call, OpKind kind, int size) {
  const ReduceOp op = call.params.reduce_op;
  return {.params = {.kind = kind,
                     .dtype = call.params.dtype,
                     .reduce_op = op == ReduceOp::kAverage ? ReduceOp::kSum : op,
                     .device = call.params.device},
          .size = size,
          .fused = call.fused,
          .stream = call.stream};
}

// Assigns the scale factors and divisor of `call` to its intra-host and inter-host stages. Sums are
// scaled and divided in the first stage, so that 16-bit floats do not overflow between the stages.
inline void DistributeScaling(const CollectiveCall& call, CollectiveCall& inside,
                              CollectiveCall& across) {
  const ReduceOp op = call.params.reduce_op;
  inside.params.prescale = call.params.prescale;
  if (op == ReduceOp::kSum || op == ReduceOp::kAverage) {
    inside.params.reduce_op = op;
    inside.params.postscale = call.params.postscale;
    inside.divisor = call.divisor;
  } else {
    across.params.postscale = call.params.postscale;
  }
}

// Returns the bytes that one column has in flight. The staged backend already splits the traffic of
// GPU tensors, so smaller chunks would only add launches.
inline std::uint64_t ColumnChunkBytes(const CollectiveCall& call) {
  return call.params.device.type == DeviceType::kCpu ? 4u << 20 : 1u << 30;
}

// Returns whether `call` must reduce all operands at once, in rank order: with absent ranks, for
// averaged or scaled integers, for 8-bit floats, and for 16-bit float products and scaled min/max.
bool NeedsExactReduction(const CollectiveCall& call);

// The concatenation of the blocks of one host's ranks, and each block's byte range within it.
class HostBlocks {
 public:
  HostBlocks(const HostLayout& layout, int host, const std::vector<std::uint64_t>& bytes_by_rank)
      : first_(layout.first_of(host)), ends_(static_cast<std::size_t>(layout.size_of(host))) {
    std::uint64_t end = 0;
    for (std::size_t i = 0; i < ends_.size(); ++i) {
      end += bytes_by_rank[static_cast<std::size_t>(first_) + i];
      ends_[i] = end;
    }
  }

  std::uint64_t bytes() const { return ends_.back(); }
  ByteRange of(int local) const {
    const auto i = static_cast<std::size_t>(local);
    return {i == 0 ? 0 : ends_[i - 1], ends_[i]};
  }

  // Appends the range `part` of the concatenation to `to`. `streams` is indexed by group rank.
  void Add(std::vector<ByteStream>& streams, ByteRange part, ByteStreamBuilder& to) const {
    for (int i = 0; i < static_cast<int>(ends_.size()); ++i) {
      const ByteRange shared = Overlap(part, of(i));
      if (shared.bytes() == 0) continue;
      to.Add(streams[static_cast<std::size_t>(first_ + i)],
             {shared.begin - of(i).begin, shared.end - of(i).begin});
    }
  }
  ByteStream StreamOf(std::vector<ByteStream>& streams, ByteRange part) const {
    ByteStreamBuilder parts;
    Add(streams, part, parts);
    return parts.Take();
  }

 private:
  int first_;
  std::vector<std::uint64_t> ends_;
};

}  // namespace hora
