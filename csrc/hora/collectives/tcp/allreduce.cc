// Allreduce algorithms over TCP. The ring algorithm is in ring_allreduce.cc.
#include "hora/collectives/byte_stream_ops.h"
#include "hora/collectives/chunks.h"
#include "hora/collectives/single_rank.h"
#include "hora/collectives/tcp/algorithms.h"

namespace hora {
namespace {

// A ring sends partial sums, which are rounded or wrap around at every hop. Returns whether that is
// acceptable for this reduction.
bool AllowsRing(const ReduceSpec& spec) {
  if (spec.prescale != 1.0) return false;
  switch (spec.dtype) {
    case DType::kFloat32:
    case DType::kFloat64:
    case DType::kComplex64:
    case DType::kComplex128:
    case DType::kBool:
      return true;
    case DType::kUInt8:
    case DType::kInt8:
    case DType::kUInt16:
    case DType::kInt16:
    case DType::kUInt32:
    case DType::kInt32:
    case DType::kUInt64:
    case DType::kInt64:
      return spec.op != ReduceOp::kAverage && spec.postscale == 1.0;
    default:
      return false;
  }
}

// Every rank reduces all operands. Used for two ranks and for small messages.
class GatheredAllreduce {
 public:
  GatheredAllreduce(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call)
      : exchange_(exchange),
        staging_(staging),
        call_(call),
        spec_(SpecOf(call)),
        contributes_(!call.absent.Contains(exchange.rank())),
        chunks_(Chunks::Of(call.bytes_per_rank[0], kTcpChunkBytes)),
        operands_(staging.Of(kSlots * chunks_.bytes * static_cast<std::size_t>(exchange.size()))) {}

  Status Run() {
    for (std::uint64_t k = 0; k + 1 < kSlots && k < chunks_.count; ++k) PostChunk(k);
    for (std::uint64_t k = 0; k < chunks_.count; ++k) {
      if (k + kSlots - 1 < chunks_.count) PostChunk(k + kSlots - 1);
      if (Status status = CompleteChunk(k); !status.ok()) return status;
    }
    return exchange_.Finish();
  }

  // Recursive doubling, which minimizes the message count in large groups. In round i, a rank sends
  // its 2^i operands, starting with its own, to the rank 2^i before it.
  Status RunDoubling() {
    const std::size_t bytes = chunks_.bytes;
    if (chunks_.total == 0) return Status::Ok();
    if (contributes_) call_.inputs[0].Gather(0, operands_.first(chunks_.total));
    const auto size = static_cast<std::size_t>(exchange_.size());
    for (std::size_t have = 1; have < size; have *= 2) {
      const std::size_t count = std::min(have, size - have) * bytes;
      const int distance = static_cast<int>(have);
      exchange_.Send(exchange_.After(-distance), operands_.first(count));
      exchange_.Receive(exchange_.After(distance), operands_.subspan(have * bytes, count));
      if (Status status = exchange_.Finish(); !status.ok()) return status;
    }
    Reduce(0, [&](int rank) {
      return static_cast<std::size_t>((rank - exchange_.rank() + exchange_.size()) %
                                      exchange_.size());
    });
    return Status::Ok();
  }

 private:
  // Number of chunks in flight.
  static constexpr std::size_t kSlots = 3;

  void PostChunk(std::uint64_t k) {
    const std::size_t bytes = chunks_.BytesAt(k);
    for (int distance = 1; distance < exchange_.size(); ++distance) {
      if (contributes_)
        exchange_.Send(exchange_.After(distance), call_.inputs[0], chunks_.Offset(k), bytes);
      const int from = exchange_.After(-distance);
      if (call_.absent.Contains(from)) continue;
      exchange_.Receive(from, operands_.subspan(SlotOf(k, from) * chunks_.bytes, bytes));
    }
  }

  std::size_t SlotOf(std::uint64_t k, int rank) const {
    return (k % kSlots) * static_cast<std::size_t>(exchange_.size()) +
           static_cast<std::size_t>(rank);
  }

  Status CompleteChunk(std::uint64_t k) {
    const std::uint64_t end = chunks_.Offset(k) + chunks_.BytesAt(k);
    Status status;
    for (int rank = 0; status.ok() && rank < exchange_.size(); ++rank) {
      if (rank == exchange_.rank()) continue;
      if (!call_.absent.Contains(rank)) status = exchange_.AwaitReceived(rank, end);
      // An in-place result must not overwrite data that is still being sent.
      if (status.ok() && contributes_) status = exchange_.AwaitSent(rank, end);
    }
    if (!status.ok()) return status;
    Reduce(k, [&](int rank) { return SlotOf(k, rank); });
    return Status::Ok();
  }

  // `slot_of(rank)` returns the index of the rank's operand in operands_, in chunks.
  template <class SlotOfRank>
  void Reduce(std::uint64_t k, SlotOfRank slot_of) {
    std::size_t at = 0;
    const auto reduce = [&](const std::byte* own, std::byte* to, std::size_t bytes) {
      staging_.sources.clear();
      for (int rank = 0; rank < exchange_.size(); ++rank) {
        if (call_.absent.Contains(rank)) continue;
        const bool is_own = rank == exchange_.rank();
        staging_.sources.push_back(is_own ? own
                                          : operands_.data() + slot_of(rank) * chunks_.bytes + at);
      }
      hora::Reduce(spec_, staging_.sources, {&to, 1}, bytes / SizeOf(spec_.dtype));
      at += bytes;
    };
    ByteStream& output = call_.outputs[0];
    if (contributes_) {
      ForEachSegmentPair(call_.inputs[0], output, chunks_.Offset(k), chunks_.BytesAt(k), reduce);
    } else {
      output.ForEachSegment(
          chunks_.Offset(k), chunks_.BytesAt(k),
          [&](std::span<std::byte> segment) { reduce(nullptr, segment.data(), segment.size()); });
    }
  }

  TcpExchange& exchange_;
  TcpStaging& staging_;
  CollectiveCall& call_;
  const ReduceSpec spec_;
  const bool contributes_;
  const Chunks chunks_;
  const std::span<std::byte> operands_;  // indexed by slot, then by rank
};

// Above this group size, recursive doubling is faster than sending one message per peer.
constexpr int kManyRanks = 8;

}  // namespace

Status TcpGatheredAllreduce(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call) {
  GatheredAllreduce gathered(exchange, staging, call);
  return exchange.size() > kManyRanks ? gathered.RunDoubling() : gathered.Run();
}

Status TcpAllreduce(TcpExchange& exchange, TcpStaging& staging, CollectiveCall& call) {
  const auto size = static_cast<std::uint64_t>(exchange.size());
  const std::uint64_t total = call.bytes_per_rank[0];
  // With two ranks, every algorithm sends each operand once.
  if (size == 2 || total * size <= kTcpSmallBytes) {
    return TcpGatheredAllreduce(exchange, staging, call);
  }
  if (exchange.size() >= kTcpRingMinRanks && total >= size * kTcpRingMinSliceBytes &&
      call.absent.empty() && AllowsRing(SpecOf(call))) {
    return TcpRingAllreduce(exchange, staging, call);
  }
  return TcpSlicedAllreduce(exchange, staging, call);
}

}  // namespace hora
