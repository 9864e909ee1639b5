// TCP allreduce and reducescatter in which each slice is reduced by one rank.
#include <array>

#include "hora/collectives/byte_stream_ops.h"
#include "hora/collectives/chunks.h"
#include "hora/collectives/single_rank.h"
#include "hora/collectives/tcp/algorithms.h"

namespace hora {
namespace {

// Staging memory for the peers' operands, in total for the two steps in flight.
constexpr std::size_t kStagingBytes = 4u << 20;
constexpr std::size_t kMinSliceBytes = 4u << 10;

std::size_t SliceBytes(int size) {
  const std::size_t split = kStagingBytes / (2 * static_cast<std::size_t>(size));
  return std::clamp(split / 64 * 64, kMinSliceBytes, kTcpChunkBytes);
}

// Sends the operands of one step to the ranks that reduce them while the previous step is reduced.
// Absent ranks also reduce, but send no operands.
class SliceReducer {
 public:
  SliceReducer(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call,
               std::size_t operand_bytes)
      : exchange_(exchange),
        staging_(staging),
        call_(call),
        spec_(SpecOf(call)),
        contributes_(!call.absent.Contains(exchange.rank())),
        operand_bytes_(operand_bytes),
        operands_(staging.Of(2 * operand_bytes * static_cast<std::size_t>(exchange.size()))) {
    for (auto& ends : ends_) ends.resize(static_cast<std::size_t>(exchange.size()));
  }

  // Queues one step: this rank's operands through send(peer), and a receive of `bytes` per peer.
  template <class Send>
  void PostStep(std::uint64_t step, std::size_t bytes, Send send) {
    for (int distance = 1; distance < exchange_.size(); ++distance) {
      if (contributes_) send(exchange_.After(distance));
      const int from = exchange_.After(-distance);
      if (call_.absent.Contains(from)) continue;
      exchange_.Receive(from, {Operand(step, from), bytes});
      ends_[step % 2][static_cast<std::size_t>(from)] = exchange_.QueuedFrom(from);
    }
  }

  // Reduces into [offset, offset + bytes) of the output, using the same range of `own`.
  Status Reduce(std::uint64_t step, ByteStream* own, std::uint64_t offset, std::size_t bytes) {
    for (int rank = 0; rank < exchange_.size(); ++rank) {
      if (rank == exchange_.rank() || call_.absent.Contains(rank)) continue;
      Status status =
          exchange_.AwaitReceived(rank, ends_[step % 2][static_cast<std::size_t>(rank)]);
      if (!status.ok()) return status;
    }
    std::size_t at = 0;
    const auto reduce = [&](const std::byte* from, std::byte* to, std::size_t count) {
      staging_.sources.clear();
      for (int rank = 0; rank < exchange_.size(); ++rank) {
        if (call_.absent.Contains(rank)) continue;
        staging_.sources.push_back(rank == exchange_.rank() ? from : Operand(step, rank) + at);
      }
      hora::Reduce(spec_, staging_.sources, {&to, 1}, count / SizeOf(spec_.dtype));
      at += count;
    };
    if (contributes_) {
      ForEachSegmentPair(*own, call_.outputs[0], offset, bytes, reduce);
    } else {
      call_.outputs[0].ForEachSegment(offset, bytes, [&](std::span<std::byte> segment) {
        reduce(nullptr, segment.data(), segment.size());
      });
    }
    return Status::Ok();
  }

 private:
  std::byte* Operand(std::uint64_t step, int rank) const {
    const auto size = static_cast<std::size_t>(exchange_.size());
    return operands_.data() + ((step % 2) * size + static_cast<std::size_t>(rank)) * operand_bytes_;
  }

  TcpExchange& exchange_;
  TcpStaging& staging_;
  CollectiveCall& call_;
  const ReduceSpec spec_;
  const bool contributes_;
  const std::size_t operand_bytes_;                 // bytes reserved per operand
  const std::span<std::byte> operands_;             // indexed by slot, then by rank
  std::array<std::vector<std::uint64_t>, 2> ends_;  // end offset of each receive, by slot and rank
};

// A rank sends to each peer the operands of step 0 and then, for each k, the operands of step k + 1
// followed by the result of step k. An in-place result never overwrites an unsent operand.
class SlicedAllreduce {
 public:
  SlicedAllreduce(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call)
      : exchange_(exchange),
        call_(call),
        size_(static_cast<std::size_t>(exchange.size())),
        chunks_(Chunks::Of(call.bytes_per_rank[0], SliceBytes(exchange.size()) * size_)),
        reducer_(exchange, staging, call, chunks_.bytes / size_ + 64) {}

  Status Run() {
    PostStep(0);
    for (std::uint64_t k = 0; k < chunks_.count; ++k) {
      if (k + 1 < chunks_.count) PostStep(k + 1);
      for (int peer = 0; peer < exchange_.size(); ++peer) {
        if (peer == exchange_.rank()) continue;
        exchange_.Receive(peer, call_.outputs[0], Begin(k, peer), Bytes(k, peer));
      }
      const std::uint64_t begin = Begin(k, exchange_.rank());
      const std::size_t bytes = Bytes(k, exchange_.rank());
      ByteStream* const own = call_.inputs.empty() ? nullptr : &call_.inputs[0];
      if (Status status = reducer_.Reduce(k, own, begin, bytes); !status.ok()) return status;
      for (int distance = 1; distance < exchange_.size(); ++distance) {
        exchange_.Send(exchange_.After(distance), call_.outputs[0], begin, bytes);
      }
      if (Status status = exchange_.Pass(); !status.ok()) return status;
    }
    return exchange_.Finish();
  }

 private:
  // Returns the offset of the rank's slice in chunk k. Slices are even and end at cache lines.
  std::size_t SliceOffset(std::uint64_t k, int rank) const {
    const std::size_t bytes = chunks_.BytesAt(k);
    const std::size_t lines = (bytes + 63) / 64;
    return std::min(lines * static_cast<std::size_t>(rank) / size_ * 64, bytes);
  }
  std::uint64_t Begin(std::uint64_t k, int rank) const {
    return chunks_.Offset(k) + SliceOffset(k, rank);
  }
  std::size_t Bytes(std::uint64_t k, int rank) const {
    const std::size_t end =
        rank + 1 == exchange_.size() ? chunks_.BytesAt(k) : SliceOffset(k, rank + 1);
    return end - SliceOffset(k, rank);
  }

  void PostStep(std::uint64_t k) {
    reducer_.PostStep(k, Bytes(k, exchange_.rank()), [&](int peer) {
      exchange_.Send(peer, call_.inputs[0], Begin(k, peer), Bytes(k, peer));
    });
  }

  TcpExchange& exchange_;
  CollectiveCall& call_;
  const std::size_t size_;
  const Chunks chunks_;  // each chunk holds one slice per rank
  SliceReducer reducer_;
};

}  // namespace

Status TcpSlicedAllreduce(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call) {
  return SlicedAllreduce(exchange, staging, call).Run();
}

Status TcpReducescatter(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call) {
  const std::uint64_t longest = *std::ranges::max_element(call.bytes_per_rank);
  const std::uint64_t steps = CeilDivide(longest, SliceBytes(exchange.size()));
  std::vector<EvenSplit> splits;
  for (const std::uint64_t bytes : call.bytes_per_rank) splits.emplace_back(bytes, steps);
  const auto split_of = [&](int rank) { return splits[static_cast<std::size_t>(rank)]; };
  const EvenSplit own = split_of(exchange.rank());
  SliceReducer reducer(exchange, staging, call, EvenSplit(longest, steps).BytesAt(0));
  const auto post_step = [&](std::uint64_t k) {
    reducer.PostStep(k, own.BytesAt(k), [&](int peer) {
      const EvenSplit split = split_of(peer);
      exchange.Send(peer, call.inputs[static_cast<std::size_t>(peer)], split.OffsetAt(k),
                    split.BytesAt(k));
    });
  };
  if (steps > 0) post_step(0);
  for (std::uint64_t k = 0; k < steps; ++k) {
    if (k + 1 < steps) post_step(k + 1);
    ByteStream& input = call.inputs[static_cast<std::size_t>(exchange.rank())];
    Status status = reducer.Reduce(k, &input, own.OffsetAt(k), own.BytesAt(k));
    if (status.ok()) status = exchange.Pass();
    if (!status.ok()) return status;
  }
  return exchange.Finish();
}

}  // namespace hora
