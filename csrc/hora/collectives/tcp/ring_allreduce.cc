// Pipelined ring allreduce over TCP.
#include <array>

#include "hora/collectives/byte_stream_ops.h"
#include "hora/collectives/chunks.h"
#include "hora/collectives/single_rank.h"
#include "hora/collectives/tcp/algorithms.h"

namespace hora {
namespace {

// Slice s starts at rank s, and each following rank adds its operand. The sum is complete at
// rank s - 1 and then circles the ring once more. Slices are split into chunks, and each chunk is
// forwarded as soon as it is reduced, which keeps all links busy.
class RingAllreduce {
 public:
  RingAllreduce(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call)
      : exchange_(exchange),
        call_(call),
        final_spec_(SpecOf(call)),
        partial_spec_(
            {.dtype = final_spec_.dtype,
             .op = final_spec_.op == ReduceOp::kAverage ? ReduceOp::kSum : final_spec_.op}),
        slice_bytes_(CeilDivide(CeilDivide(call.bytes_per_rank[0], exchange.size()), 64) * 64),
        chunks_(CeilDivide(slice_bytes_, kTcpChunkBytes)),
        sums_(staging.Of(kSlots * kTcpChunkBytes)) {}

  Status Run() {
    const std::uint64_t steps = static_cast<std::uint64_t>(exchange_.size()) - 1;
    const std::uint64_t turns = steps * chunks_;
    exchange_.Send(next_, call_.inputs[0], SliceBegin(0), SliceBytes(0));
    for (std::uint64_t turn = 0; turn < std::min(turns, kPostedReceives); ++turn) ReceiveSum(turn);
    for (std::uint64_t turn = 0; turn < turns; ++turn) {
      if (Status status = Add(turn, turn + chunks_ >= turns); !status.ok()) return status;
      if (turn + kPostedReceives < turns) {
        Status status = exchange_.AwaitSent(next_, sent_[(turn + kPostedReceives) % kSlots]);
        if (status.ok()) status = exchange_.Pass();
        if (!status.ok()) return status;
        ReceiveSum(turn + kPostedReceives);
      }
    }
    return GatherResults(turns);
  }

 private:
  static constexpr std::uint64_t kPostedReceives = 4;  // receives posted in advance
  static constexpr std::uint64_t kSlots = 8;           // the other slots hold sends in flight

  // Returns the slice that this rank sends in `step`: its own in step 0, then the last received.
  std::uint64_t SliceAt(std::uint64_t step) const {
    const auto size = static_cast<std::uint64_t>(exchange_.size());
    return (static_cast<std::uint64_t>(exchange_.rank()) + 2 * size - step) % size;
  }
  std::uint64_t SliceBegin(std::uint64_t step) const {
    return std::min(SliceAt(step) * slice_bytes_, call_.bytes_per_rank[0]);
  }
  std::uint64_t SliceBytes(std::uint64_t step) const {
    return std::min(SliceBegin(step) + slice_bytes_, call_.bytes_per_rank[0]) - SliceBegin(step);
  }

  struct Chunk {
    std::uint64_t offset = 0;
    std::size_t bytes = 0;
  };
  // Returns the chunk received in `turn`: all chunks of one slice, then those of the slice before.
  Chunk ChunkAt(std::uint64_t turn) const {
    const std::uint64_t step = turn / chunks_ + 1;
    const EvenSplit split(SliceBytes(step), chunks_);
    return {SliceBegin(step) + split.OffsetAt(turn % chunks_), split.BytesAt(turn % chunks_)};
  }
  std::span<std::byte> SumAt(std::uint64_t turn) const {
    return sums_.subspan(turn % kSlots * kTcpChunkBytes, ChunkAt(turn).bytes);
  }

  void ReceiveSum(std::uint64_t turn) {
    exchange_.Receive(previous_, SumAt(turn));
    received_[turn % kSlots] = exchange_.QueuedFrom(previous_);
  }

  Status Add(std::uint64_t turn, bool complete) {
    Status status = exchange_.AwaitReceived(previous_, received_[turn % kSlots]);
    if (!status.ok()) return status;
    const Chunk chunk = ChunkAt(turn);
    const std::span<std::byte> sum = SumAt(turn);
    ByteStream& own = call_.inputs[0];
    ByteStream& output = call_.outputs[0];
    if (complete) {
      const std::byte* from = sum.data();
      ForEachSegmentPair(own, output, chunk.offset, chunk.bytes,
                         [&](const std::byte* operand, std::byte* to, std::size_t bytes) {
                           AddTo(final_spec_, from, operand, to, bytes);
                           from += bytes;
                         });
      exchange_.Send(next_, output, chunk.offset, chunk.bytes);
    } else {
      std::byte* at = sum.data();
      own.ForEachSegment(chunk.offset, chunk.bytes, [&](std::span<const std::byte> operand) {
        AddTo(partial_spec_, at, operand.data(), at, operand.size());
        at += operand.size();
      });
      exchange_.Send(next_, sum);
    }
    sent_[turn % kSlots] = exchange_.QueuedTo(next_);
    return status;
  }

  static void AddTo(const ReduceSpec& spec, const std::byte* sum, const std::byte* own,
                    std::byte* to, std::size_t bytes) {
    const std::byte* const sources[] = {sum, own};
    Reduce(spec, sources, {&to, 1}, bytes / SizeOf(spec.dtype));
  }

  // The allgather phase. In-place results overwrite only operands that have already been added.
  Status GatherResults(std::uint64_t turns) {
    std::uint64_t end = exchange_.QueuedFrom(previous_);
    for (std::uint64_t step = 0; step < turns / chunks_; ++step) {
      exchange_.Receive(previous_, call_.outputs[0], SliceBegin(step), SliceBytes(step));
    }
    for (std::uint64_t step = 0; step + 1 < turns / chunks_; ++step) {
      const EvenSplit split(SliceBytes(step), chunks_);
      for (std::uint64_t i = 0; i < chunks_; ++i) {
        end += split.BytesAt(i);
        Status status = exchange_.AwaitReceived(previous_, end);
        if (status.ok()) status = exchange_.Pass();
        if (!status.ok()) return status;
        exchange_.Send(next_, call_.outputs[0], SliceBegin(step) + split.OffsetAt(i),
                       split.BytesAt(i));
      }
    }
    return exchange_.Finish();
  }

  TcpExchange& exchange_;
  CollectiveCall& call_;
  const ReduceSpec final_spec_;
  const ReduceSpec partial_spec_;
  const std::uint64_t slice_bytes_;
  const std::uint64_t chunks_;  // per slice
  const std::span<std::byte> sums_;
  const int next_ = exchange_.After(1);
  const int previous_ = exchange_.After(-1);
  std::array<std::uint64_t, kSlots> received_{};  // per slot: end offset of its receive
  std::array<std::uint64_t, kSlots> sent_{};      // per slot: end offset of its send
};

}  // namespace

Status TcpRingAllreduce(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call) {
  return RingAllreduce(exchange, staging, call).Run();
}

}  // namespace hora
