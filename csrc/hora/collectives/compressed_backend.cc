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

// What one exchange works on, so that its memory does not grow with the batch.
constexpr std::uint64_t kExchangedElements = 4u << 20;

// Each rank has largest numbers of its own. Were there no more of them in the sum, most would wait
// for many steps; for more ranks than so many, most of the largest are the same.
constexpr int kLargestOfRanks = 4;

Compression OfSum(Compression how, int ranks) {
  how.share = std::min(1.0f, how.share * static_cast<float>(std::min(ranks, kLargestOfRanks)));
  return how;
}

}  // namespace

// One call: step by step, slice by slice, and in chunks that lie in one tensor.
class CompressedBackend::Exchange {
 public:
  Exchange(CollectiveBackend& backend, int rank, Memory& memory, CollectiveCall& call)
      : backend_(backend),
        rank_(rank),
        memory_(memory),
        call_(call),
        how_(call.params.compression),
        how_sum_(OfSum(how_, call.size)),
        dtype_(call.params.dtype),
        element_bytes_(SizeOf(dtype_)),
        factor_(
            static_cast<float>(call.params.prescale * call.params.postscale /
                               (call.params.reduce_op == ReduceOp::kAverage ? call.divisor : 1))),
        slices_(static_cast<std::size_t>(call.size)) {}

  Status Run() {
    const std::uint64_t elements = call_.bytes_per_rank[0] / element_bytes_;
    const std::uint64_t steps = CeilDivide(elements, kExchangedElements);
    const EvenSplit share(elements, steps);
    for (std::uint64_t step = 0; step < steps; ++step) {
      Cut(share.OffsetAt(step), share.BytesAt(step));
      if (Status status = BringTogether(); !status.ok()) return status;
      SumUp();
      if (Status status = HandOut(); !status.ok()) return status;
      Finish();
    }
    return Status::Ok();
  }

 private:
  // Where a chunk or slice begins: in elements, and in the bytes of what is brought, and of sums.
  struct Place {
    std::size_t elements = 0;
    std::size_t brought = 0;
    std::size_t sums = 0;
  };
  struct Chunk {
    const std::byte* input;
    std::byte* output;
    float* error;  // null: it is lost
    std::size_t elements;
    Place begin = {};  // among those of all slices

    std::span<float> residuals() const { return {error, error == nullptr ? 0 : elements}; }
  };
  struct Slice {
    std::vector<Chunk> chunks;
    Place begin;  // among those of all slices
    Place size;
  };

  Slice& own() { return slices_[static_cast<std::size_t>(rank_)]; }
  bool is_own(const Slice& slice) const { return &slice == &slices_[static_cast<size_t>(rank_)]; }

  // Elements [begin, begin + count) of the batch, an even slice for each rank.
  void Cut(std::uint64_t begin, std::uint64_t count) {
    const EvenSplit share(count, slices_.size());
    Place at;
    for (std::size_t rank = 0; rank < slices_.size(); ++rank) {
      Slice& slice = slices_[rank];
      slice.chunks.clear();
      slice.begin = at;
      for (std::uint64_t left = share.BytesAt(rank); left > 0;) {
        Chunk chunk = ChunkAt(begin + at.elements, std::min(left, kChunkElements));
        chunk.begin = at;
        slice.chunks.push_back(chunk);
        left -= chunk.elements;
        at.elements += chunk.elements;
        at.brought += EncodedBytes(how_, chunk.elements);
        at.sums += EncodedBytes(how_sum_, chunk.elements);
      }
      slice.size = {at.elements - slice.begin.elements, at.brought - slice.begin.brought,
                    at.sums - slice.begin.sums};
    }
    EnsureCapacity(memory_.sent, at.brought);
    EnsureCapacity(memory_.results, at.sums);
  }

  // As far as it lies in one piece everywhere: in one tensor, on every rank alike.
  Chunk ChunkAt(std::uint64_t at, std::uint64_t count) {
    const std::size_t begin = at * element_bytes_;
    const std::span input = call_.inputs[0].FirstSegment(begin, count * element_bytes_);
    const std::span output = call_.outputs[0].FirstSegment(begin, input.size());
    Chunk chunk{input.data(), output.data(), nullptr, output.size() / element_bytes_};
    if (!call_.residuals.empty()) {
      const std::span error =
          call_.residuals.FirstSegment(at * sizeof(float), chunk.elements * sizeof(float));
      chunk.error = reinterpret_cast<float*>(error.data());
      chunk.elements = error.size() / sizeof(float);
    }
    return chunk;
  }

  // What this rank brings for a chunk.
  std::span<float> Wanted(const Chunk& chunk) {
    const auto values = std::span(wanted_).first(chunk.elements);
    LoadFloats(dtype_, chunk.input, factor_, values);
    if (chunk.error != nullptr) Add(chunk.residuals(), values);
    return values;
  }

  std::span<float> Decoded(const Compression& how, const std::byte* coded, std::size_t elements) {
    const auto values = std::span(decoded_).first(elements);
    Check(Decode(how, coded, values), "ranks send what the codec makes");
    return values;
  }

  CollectiveCall Move(OpKind kind) const {
    CollectiveCall move;
    move.params.kind = kind;
    move.params.dtype = DType::kUInt8;
    move.size = call_.size;
    return move;
  }

  static ByteStream StreamOf(std::byte* memory, std::size_t bytes) {
    return bytes == 0 ? ByteStream() : ByteStream({std::span(memory, bytes)});
  }

  Status BringTogether() {
    CollectiveCall bring = Move(OpKind::kAlltoall);
    std::byte* next =
        EnsureCapacity(memory_.received, own().size.brought * (slices_.size() - 1)).data();
    for (const Slice& from : slices_) {
      for (const Slice& to : slices_) {
        bring.bytes_per_rank.push_back(&from == &to ? 0 : to.size.brought);
      }
      if (is_own(from)) {
        bring.inputs.emplace_back();
        bring.outputs.emplace_back();
        continue;
      }
      for (const Chunk& chunk : from.chunks) {
        Encode(how_, Wanted(chunk), memory_.sent.data() + chunk.begin.brought);
      }
      bring.inputs.push_back(StreamOf(memory_.sent.data() + from.begin.brought, from.size.brought));
      bring.outputs.push_back(StreamOf(next, own().size.brought));
      next += own().size.brought;
    }
    return backend_.Execute(bring);
  }

  void SumUp() {
    const Slice& mine = own();
    if (memory_.sum.size() < mine.size.elements) memory_.sum.resize(mine.size.elements);
    for (const Chunk& chunk : mine.chunks) {
      const std::span sum = SumOf(chunk);
      std::ranges::copy(Wanted(chunk), sum.begin());
      const std::byte* from = memory_.received.data() + (chunk.begin.brought - mine.begin.brought);
      for (std::size_t other = 1; other < slices_.size(); ++other, from += mine.size.brought) {
        Add(Decoded(how_, from, chunk.elements), sum);
      }
      Encode(how_sum_, sum, memory_.results.data() + chunk.begin.sums);
    }
  }

  // Of a chunk of this rank's slice.
  std::span<float> SumOf(const Chunk& chunk) {
    const std::size_t place = chunk.begin.elements - own().begin.elements;
    return std::span(memory_.sum).subspan(place, chunk.elements);
  }

  Status HandOut() {
    CollectiveCall gather = Move(OpKind::kAllgather);
    for (const Slice& slice : slices_) {
      gather.bytes_per_rank.push_back(slice.size.sums);
      gather.outputs.push_back(
          StreamOf(memory_.results.data() + slice.begin.sums, slice.size.sums));
    }
    gather.inputs = {gather.outputs[static_cast<std::size_t>(rank_)]};
    return backend_.Execute(gather);
  }

  void Finish() {
    const bool keeps = !call_.residuals.empty() && ResultIsFinite();
    for (const Slice& slice : slices_) {
      for (const Chunk& chunk : slice.chunks) {
        if (keeps && !is_own(slice)) {
          const std::span wanted = Wanted(chunk);
          const std::byte* const sent = memory_.sent.data() + chunk.begin.brought;
          StoreResidual(wanted, Decoded(how_, sent, chunk.elements), chunk.residuals());
        }
        const std::byte* const coded = memory_.results.data() + chunk.begin.sums;
        const std::span result = Decoded(how_sum_, coded, chunk.elements);
        if (keeps && is_own(slice)) StoreResidual(SumOf(chunk), result, chunk.residuals());
        StoreFloats(dtype_, result, chunk.output);
      }
    }
  }

  bool ResultIsFinite() const {
    return std::ranges::all_of(slices_, [&](const Slice& slice) {
      return std::ranges::all_of(slice.chunks, [&](const Chunk& chunk) {
        return IsFinite(how_sum_, memory_.results.data() + chunk.begin.sums, chunk.elements);
      });
    });
  }

  CollectiveBackend& backend_;
  const int rank_;
  Memory& memory_;
  CollectiveCall& call_;
  const Compression how_;      // of what ranks bring
  const Compression how_sum_;  // … and of what comes of it
  const DType dtype_;
  const std::size_t element_bytes_;
  const float factor_;
  std::vector<Slice> slices_;  // by owner
  std::array<float, kChunkElements> wanted_;
  std::array<float, kChunkElements> decoded_;
};

CompressedBackend::CompressedBackend(std::unique_ptr<CollectiveBackend> backend, int rank,
                                     bool inside_host)
    : backend_(std::move(backend)), rank_(rank), inside_host_(inside_host) {}

bool CompressedBackend::Compresses(const CollectiveCall& call) const {
  const Compression& how = call.params.compression;
  return how.is_on() && call.params.kind == OpKind::kAllreduce && call.size > 1 &&
         (!inside_host_ || how.inside_hosts) && call.absent.empty() && call.bytes_per_rank[0] > 0;
}

Status CompressedBackend::Execute(CollectiveCall& call) {
  if (!Compresses(call)) return backend_->Execute(call);
  CheckCall(call, rank_, call.size);
  return Exchange(*backend_, rank_, memory_, call).Run();
}

}  // namespace hora
