#include "hora/collectives/compressed_backend.h"

#include <algorithm>
#include <array>
#include <cstdint>
#include <span>
#include <utility>

#include "hora/base/check.h"
#include "hora/collectives/check_call.h"
#include "hora/collectives/chunks.h"
#include "hora/collectives/tensor_sections.h"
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

// Runs one call in steps. A step has one slice per rank, which consists of that rank's part of each
// section. A part is encoded in chunks.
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
    for (const SectionGroup& step : GroupSections(call_, kStepElements * element_bytes_)) {
      Partition(step);
      if (Status status = ExchangeOperands(); !status.ok()) return status;
      SumOwnSlice();
      if (Status status = GatherSums(); !status.ok()) return status;
      DecodeResults(step.section_bytes.size());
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
    std::size_t section = 0;  // index within the step
    Extent begin = {};        // offset within the step's slices

    std::span<float> residuals() const { return {residual, residual == nullptr ? 0 : elements}; }
  };
  struct Slice {
    std::vector<Chunk> chunks;
    Extent begin;  // offset within the step
    Extent size;
  };

  Slice& own() { return slices_[static_cast<std::size_t>(rank_)]; }
  bool is_own(const Slice& slice) const { return &slice == &slices_[static_cast<size_t>(rank_)]; }

  // Splits each section of `step` among the ranks.
  void Partition(const SectionGroup& step) {
    Extent at;
    for (int rank = 0; rank < call_.size; ++rank) {
      Slice& slice = slices_[static_cast<std::size_t>(rank)];
      slice.chunks.clear();
      slice.begin = at;
      std::uint64_t section_begin = step.offset / element_bytes_;
      for (std::size_t section = 0; section < step.section_bytes.size(); ++section) {
        const std::uint64_t elements = step.section_bytes[section] / element_bytes_;
        const SectionPart part = PartOfSection(elements, rank, call_.size);
        for (std::uint64_t done = 0; done < part.elements; done += kChunkElements) {
          Chunk& chunk = slice.chunks.emplace_back(ChunkAt(
              section_begin + part.begin + done, std::min(part.elements - done, kChunkElements)));
          chunk.section = section;
          chunk.begin = at;
          at.elements += chunk.elements;
          at.operands += EncodedBytes(operand_compression_, chunk.elements);
          at.sums += EncodedBytes(sum_compression_, chunk.elements);
        }
        section_begin += elements;
      }
      slice.size = {at.elements - slice.begin.elements, at.operands - slice.begin.operands,
                    at.sums - slice.begin.sums};
    }
    EnsureCapacity(memory_.sent, at.operands);
    EnsureCapacity(memory_.results, at.sums);
  }

  Chunk ChunkAt(std::uint64_t at, std::uint64_t count) {
    const auto memory_in = [&](ByteStream& stream, std::size_t element_bytes) {
      const std::span memory = stream.FirstSegment(at * element_bytes, count * element_bytes);
      Check(memory.size() == count * element_bytes, "a compressed tensor is contiguous");
      return memory.data();
    };
    std::byte* const residual =
        call_.residuals.empty() ? nullptr : memory_in(call_.residuals, sizeof(float));
    return {memory_in(call_.inputs[0], element_bytes_), memory_in(call_.outputs[0], element_bytes_),
            reinterpret_cast<float*>(residual), count};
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
      if (backend_.NeedsAlltoallTable()) {
        for (const Slice& to : slices_) {
          alltoall.bytes_per_rank.push_back(&from == &to ? 0 : to.size.operands);
        }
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

  void DecodeResults(std::size_t sections) {
    const std::vector<bool> updates_residuals =
        call_.residuals.empty() ? std::vector<bool>(sections) : FiniteSections(sections);
    for (const Slice& slice : slices_) {
      for (const Chunk& chunk : slice.chunks) {
        const bool has_feedback = updates_residuals[chunk.section];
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

  // Returns for each section whether its result has no infinity or NaN.
  std::vector<bool> FiniteSections(std::size_t sections) const {
    std::vector<bool> finite(sections, true);
    for (const Slice& slice : slices_) {
      for (const Chunk& chunk : slice.chunks) {
        if (!IsFinite(sum_compression_, memory_.results.data() + chunk.begin.sums,
                      chunk.elements)) {
          finite[chunk.section] = false;
        }
      }
    }
    return finite;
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
