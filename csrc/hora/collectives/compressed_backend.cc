#include "hora/collectives/compressed_backend.h"

#include <algorithm>
#include <array>
#include <cstdint>
#include <span>
#include <utility>

#include "hora/base/check.h"
#include "hora/collectives/check_call.h"
#include "hora/collectives/chunks.h"
#include "hora/kernels/codec/codec.h"

namespace hora {
namespace {

// Elements per step. Bounds the scratch memory for any batch size.
constexpr std::uint64_t kStepElements = 4u << 20;

// Ranks select different top-k elements, so the sum keeps k per rank, or the residuals would delay
// most elements by many steps. Beyond this number of ranks, the selections mostly overlap.
constexpr int kMaxTopKFactor = 4;

Compression CompressionForSum(Compression compression, int ranks) {
  compression.share =
      std::min(1.0f, compression.share * static_cast<float>(std::min(ranks, kMaxTopKFactor)));
  return compression;
}

}  // namespace

// Runs one call in steps. A step has one slice per rank; a slice has chunks, each within a tensor.
class CompressedBackend::Exchange {
 public:
  Exchange(CollectiveBackend& backend, int rank, Memory& memory, CollectiveCall& call)
      : backend_(backend),
        rank_(rank),
        memory_(memory),
        call_(call),
        operand_compression_(call.params.compression),
        sum_compression_(CompressionForSum(operand_compression_, call.size)),
        dtype_(call.params.dtype),
        element_bytes_(SizeOf(dtype_)),
        factor_(
            static_cast<float>(call.params.prescale * call.params.postscale /
                               (call.params.reduce_op == ReduceOp::kAverage ? call.divisor : 1))),
        slices_(static_cast<std::size_t>(call.size)) {}

  Status Run() {
    const std::uint64_t elements = call_.bytes_per_rank[0] / element_bytes_;
    const std::uint64_t steps = CeilDivide(elements, kStepElements);
    const EvenSplit split(elements, steps);
    for (std::uint64_t step = 0; step < steps; ++step) {
      Partition(split.OffsetAt(step), split.BytesAt(step));
      if (Status status = ExchangeOperands(); !status.ok()) return status;
      SumOwnSlice();
      if (Status status = GatherSums(); !status.ok()) return status;
      DecodeResults();
    }
    return Status::Ok();
  }

 private:
  // An offset or size, in elements, in bytes of encoded operands, and in bytes of encoded sums.
  struct Extent {
    std::size_t elements = 0;
    std::size_t operands = 0;
    std::size_t sums = 0;
  };
  struct Chunk {
    const std::byte* input;
    std::byte* output;
    float* residual;  // null without error feedback
    std::size_t elements;
    Extent begin = {};  // offset within the step

    std::span<float> residuals() const { return {residual, residual == nullptr ? 0 : elements}; }
  };
  struct Slice {
    std::vector<Chunk> chunks;
    Extent begin;  // offset within the step
    Extent size;
  };

  Slice& own() { return slices_[static_cast<std::size_t>(rank_)]; }
  bool is_own(const Slice& slice) const { return &slice == &slices_[static_cast<size_t>(rank_)]; }

  // Splits elements [begin, begin + count) of the batch evenly into one slice per rank.
  void Partition(std::uint64_t begin, std::uint64_t count) {
    const EvenSplit split(count, slices_.size());
    Extent at;
    for (std::size_t rank = 0; rank < slices_.size(); ++rank) {
      Slice& slice = slices_[rank];
      slice.chunks.clear();
      slice.begin = at;
      for (std::uint64_t remaining = split.BytesAt(rank); remaining > 0;) {
        Chunk chunk = ChunkAt(begin + at.elements, std::min(remaining, kChunkElements));
        chunk.begin = at;
        slice.chunks.push_back(chunk);
        remaining -= chunk.elements;
        at.elements += chunk.elements;
        at.operands += EncodedBytes(operand_compression_, chunk.elements);
        at.sums += EncodedBytes(sum_compression_, chunk.elements);
      }
      slice.size = {at.elements - slice.begin.elements, at.operands - slice.begin.operands,
                    at.sums - slice.begin.sums};
    }
    EnsureCapacity(memory_.sent, at.operands);
    EnsureCapacity(memory_.results, at.sums);
  }

  // Returns the range, cut off at the next tensor boundary. All ranks cut at the same element.
  Chunk ChunkAt(std::uint64_t at, std::uint64_t count) {
    const std::size_t begin = at * element_bytes_;
    const std::span input = call_.inputs[0].FirstSegment(begin, count * element_bytes_);
    const std::span output = call_.outputs[0].FirstSegment(begin, input.size());
    Chunk chunk{input.data(), output.data(), nullptr, output.size() / element_bytes_};
    if (!call_.residuals.empty()) {
      const std::span residual =
          call_.residuals.FirstSegment(at * sizeof(float), chunk.elements * sizeof(float));
      chunk.residual = reinterpret_cast<float*>(residual.data());
      chunk.elements = residual.size() / sizeof(float);
    }
    return chunk;
  }

  // Returns this rank's scaled operand for `chunk`, plus its residual.
  std::span<float> LoadOperand(const Chunk& chunk) {
    const auto values = std::span(operand_).first(chunk.elements);
    LoadFloats(dtype_, chunk.input, factor_, values);
    if (chunk.residual != nullptr) Add(chunk.residuals(), values);
    return values;
  }

  std::span<float> Decoded(const Compression& compression, const std::byte* encoded,
                           std::size_t elements) {
    const auto values = std::span(decoded_).first(elements);
    Check(Decode(compression, encoded, values), "peers send valid encoded data");
    return values;
  }

  CollectiveCall MakeByteCall(OpKind kind) const {
    CollectiveCall call;
    call.params.kind = kind;
    call.params.dtype = DType::kUInt8;
    call.size = call_.size;
    return call;
  }

  static ByteStream StreamOf(std::byte* memory, std::size_t bytes) {
    return bytes == 0 ? ByteStream() : ByteStream({std::span(memory, bytes)});
  }

  Status ExchangeOperands() {
    CollectiveCall alltoall = MakeByteCall(OpKind::kAlltoall);
    std::byte* next =
        EnsureCapacity(memory_.received, own().size.operands * (slices_.size() - 1)).data();
    for (const Slice& from : slices_) {
      for (const Slice& to : slices_) {
        alltoall.bytes_per_rank.push_back(&from == &to ? 0 : to.size.operands);
      }
      if (is_own(from)) {
        alltoall.inputs.emplace_back();
        alltoall.outputs.emplace_back();
        continue;
      }
      for (const Chunk& chunk : from.chunks) {
        Encode(operand_compression_, LoadOperand(chunk),
               memory_.sent.data() + chunk.begin.operands);
      }
      alltoall.inputs.push_back(
          StreamOf(memory_.sent.data() + from.begin.operands, from.size.operands));
      alltoall.outputs.push_back(StreamOf(next, own().size.operands));
      next += own().size.operands;
    }
    return backend_.Execute(alltoall);
  }

  void SumOwnSlice() {
    const Slice& own_slice = own();
    if (memory_.sum.size() < own_slice.size.elements) memory_.sum.resize(own_slice.size.elements);
    for (const Chunk& chunk : own_slice.chunks) {
      const std::span sum = SumOf(chunk);
      std::ranges::copy(LoadOperand(chunk), sum.begin());
      const std::byte* from =
          memory_.received.data() + (chunk.begin.operands - own_slice.begin.operands);
      for (std::size_t other = 1; other < slices_.size();
           ++other, from += own_slice.size.operands) {
        Add(Decoded(operand_compression_, from, chunk.elements), sum);
      }
      Encode(sum_compression_, sum, memory_.results.data() + chunk.begin.sums);
    }
  }

  // Returns the buffer for the sum of `chunk`, which must belong to this rank's slice.
  std::span<float> SumOf(const Chunk& chunk) {
    const std::size_t offset = chunk.begin.elements - own().begin.elements;
    return std::span(memory_.sum).subspan(offset, chunk.elements);
  }

  Status GatherSums() {
    CollectiveCall gather = MakeByteCall(OpKind::kAllgather);
    for (const Slice& slice : slices_) {
      gather.bytes_per_rank.push_back(slice.size.sums);
      gather.outputs.push_back(
          StreamOf(memory_.results.data() + slice.begin.sums, slice.size.sums));
    }
    gather.inputs = {gather.outputs[static_cast<std::size_t>(rank_)]};
    return backend_.Execute(gather);
  }

  void DecodeResults() {
    const bool has_feedback = !call_.residuals.empty() && ResultIsFinite();
    for (const Slice& slice : slices_) {
      for (const Chunk& chunk : slice.chunks) {
        if (has_feedback && !is_own(slice)) {
          const std::span operand = LoadOperand(chunk);
          const std::byte* const sent = memory_.sent.data() + chunk.begin.operands;
          StoreResidual(operand, Decoded(operand_compression_, sent, chunk.elements),
                        chunk.residuals());
        }
        const std::byte* const encoded = memory_.results.data() + chunk.begin.sums;
        const std::span result = Decoded(sum_compression_, encoded, chunk.elements);
        if (has_feedback && is_own(slice)) StoreResidual(SumOf(chunk), result, chunk.residuals());
        StoreFloats(dtype_, result, chunk.output);
      }
    }
  }

  bool ResultIsFinite() const {
    return std::ranges::all_of(slices_, [&](const Slice& slice) {
      return std::ranges::all_of(slice.chunks, [&](const Chunk& chunk) {
        return IsFinite(sum_compression_, memory_.results.data() + chunk.begin.sums,
                        chunk.elements);
      });
    });
  }

  CollectiveBackend& backend_;
  const int rank_;
  Memory& memory_;
  CollectiveCall& call_;
  const Compression operand_compression_;
  const Compression sum_compression_;
  const DType dtype_;
  const std::size_t element_bytes_;
  const float factor_;
  std::vector<Slice> slices_;  // indexed by owning rank
  std::array<float, kChunkElements> operand_;
  std::array<float, kChunkElements> decoded_;
};

CompressedBackend::CompressedBackend(std::unique_ptr<CollectiveBackend> backend, int rank,
                                     bool inside_host)
    : backend_(std::move(backend)), rank_(rank), inside_host_(inside_host) {}

bool CompressedBackend::Compresses(const CollectiveCall& call) const {
  const Compression& compression = call.params.compression;
  return compression.is_on() && call.params.kind == OpKind::kAllreduce && call.size > 1 &&
         (!inside_host_ || compression.inside_hosts) && call.absent.empty() &&
         call.bytes_per_rank[0] > 0;
}

Status CompressedBackend::Execute(CollectiveCall& call) {
  if (!Compresses(call)) return backend_->Execute(call);
  CheckCall(call, rank_, call.size);
  return Exchange(*backend_, rank_, memory_, call).Run();
}

}  // namespace hora
