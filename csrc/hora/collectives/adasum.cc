#include "hora/collectives/adasum.h"

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "hora/base/check.h"
#include "hora/collectives/adasum_arithmetic.h"

namespace hora {
namespace {

using adasum::Dots;

// A range of elements.
struct Extent {
  std::size_t begin = 0;
  std::size_t end = 0;
};

// Runs one batch on one rank. `Element` describes the storage type of the tensors.
template <class Element>
class Adasum {
  using Value = typename Element::Value;

 public:
  Adasum(CollectiveBackend& backend, int rank, CollectiveCall& call)
      : backend_(backend), call_(call), rank_(rank) {
    FindTensors();
    for (int r = 0; r < call.size; ++r) results_.push_back(SliceOf(call.outputs[0], r));
    const auto present = static_cast<std::size_t>(call.size - call.absent.count());
    memory_ = std::make_unique_for_overwrite<Value[]>(slice_elements_ * present);
  }

  Status Run() {
    if (Status status = ExchangeSlices(); !status.ok()) return status;
    while (vectors_.size() > 1) {
      if (Status status = CombinePairs(); !status.ok()) return status;
    }
    return GatherResults();
  }

 private:
  // Returns the part of a tensor that belongs to the slice of `rank`. Each tensor is split
  // separately, so that the order of the additions in its dot products does not depend on fusion.
  Extent PartOfTensor(std::uint64_t bytes, int rank) const {
    const std::size_t elements = bytes / Element::kBytes;
    const auto size = static_cast<std::size_t>(call_.size);
    const auto boundary = [&](std::size_t r) {  // elements · r / size, without overflow
      return elements / size * r + elements % size * r / size;
    };
    return {boundary(static_cast<std::size_t>(rank)), boundary(static_cast<std::size_t>(rank) + 1)};
  }

  // Computes the position of each tensor's part in this rank's slice.
  void FindTensors() {
    std::uint64_t total = 0;
    for (const std::uint64_t bytes : call_.tensor_bytes) {
      Check(bytes % Element::kBytes == 0, "tensor size is a multiple of the element size");
      const Extent part = PartOfTensor(bytes, rank_);
      tensors_.push_back({slice_elements_, slice_elements_ + part.end - part.begin});
      slice_elements_ = tensors_.back().end;
      total += bytes;
    }
    Check(total == call_.bytes_per_rank[0], "tensor sizes sum to the batch size");
  }

  CollectiveCall MakeCall(OpKind kind) const {
    return {.params = {.kind = kind, .dtype = call_.params.dtype, .device = call_.params.device},
            .size = call_.size};
  }

  // Fills vectors_ with this rank's slice of every present rank's batch, prescaled.
  Status ExchangeSlices() {
    CollectiveCall call = MakeCall(OpKind::kAlltoall);
    const bool contributes = !call_.absent.Contains(rank_);
    for (int r = 0; r < call_.size; ++r) {
      call.inputs.push_back(contributes ? SliceOf(call_.inputs[0], r) : ByteStream());
      AddReceiveFrom(r, call);
    }
    if (Status status = backend_.Execute(call); !status.ok()) return status;
    for (const std::span<Value> vector : vectors_) {
      adasum::Widen<Element>(vector, static_cast<Value>(call_.params.prescale));
    }
    return Status::Ok();
  }

  void AddReceiveFrom(int rank, CollectiveCall& call) {
    const bool is_absent = call_.absent.Contains(rank);
    if (backend_.NeedsAlltoallTable()) {
      for (const ByteStream& slice : results_) {
        call.bytes_per_rank.push_back(is_absent ? 0 : slice.size());
      }
    }
    if (is_absent) {
      call.outputs.emplace_back();
      return;
    }
    vectors_.emplace_back(memory_.get() + vectors_.size() * slice_elements_, slice_elements_);
    call.outputs.push_back(ByteStream({adasum::StoredAtEnd<Element>(vectors_.back())}));
  }

  // Computes one tree level: vectors 2i and 2i + 1 become vector i. An unpaired vector is kept.
  Status CombinePairs() {
    const std::size_t pairs = vectors_.size() / 2;
    std::vector<Dots> dots(pairs * tensors_.size());
    ForEachPairOfTensors(dots, [&](std::span<Value> a, std::span<Value> b, Dots& pair_dots) {
      pair_dots = adasum::DotsOf<Value>(a, b);
    });
    if (Status status = SumOverRanks(dots); !status.ok()) return status;
    ForEachPairOfTensors(dots, [&](std::span<Value> a, std::span<Value> b, const Dots& pair_dots) {
      adasum::CombineInto<Value>(a, b, pair_dots);
    });
    for (std::size_t i = 1; 2 * i < vectors_.size(); ++i) vectors_[i] = vectors_[2 * i];
    vectors_.resize(vectors_.size() - pairs);
    return Status::Ok();
  }

  template <class Visit>
  void ForEachPairOfTensors(std::vector<Dots>& dots, Visit&& visit) {
    std::size_t next = 0;
    for (std::size_t i = 0; i + 1 < vectors_.size(); i += 2) {
      for (const Extent& tensor : tensors_) {
        const std::size_t count = tensor.end - tensor.begin;
        visit(vectors_[i].subspan(tensor.begin, count),
              vectors_[i + 1].subspan(tensor.begin, count), dots[next++]);
      }
    }
  }

  Status SumOverRanks(std::vector<Dots>& dots) {
    const auto size = static_cast<std::size_t>(call_.size);
    std::vector<Dots> all_dots(dots.size() * size);
    CollectiveCall call = MakeCall(OpKind::kAllgather);
    call.params.dtype = DType::kFloat64;
    call.bytes_per_rank.assign(size, dots.size() * sizeof(Dots));
    call.inputs.push_back(ByteStream({std::as_writable_bytes(std::span(dots))}));
    for (std::size_t r = 0; r < size; ++r) {
      const auto part = std::span(all_dots).subspan(r * dots.size(), dots.size());
      call.outputs.push_back(ByteStream({std::as_writable_bytes(part)}));
    }
    if (Status status = backend_.Execute(call); !status.ok()) return status;
    std::ranges::fill(dots, Dots{});
    for (std::size_t i = 0; i < all_dots.size(); ++i) dots[i % dots.size()] += all_dots[i];
    return Status::Ok();
  }

  Status GatherResults() {
    CollectiveCall call = MakeCall(OpKind::kAllgather);
    const auto postscale = static_cast<Value>(call_.params.postscale);
    call.inputs.push_back(ByteStream({adasum::Narrow<Element>(vectors_[0], postscale)}));
    for (const ByteStream& slice : results_) call.bytes_per_rank.push_back(slice.size());
    call.outputs = std::move(results_);
    return backend_.Execute(call);
  }

  ByteStream SliceOf(ByteStream& batch, int rank) const {
    std::vector<std::span<std::byte>> segments;
    std::uint64_t offset = 0;
    for (const std::uint64_t bytes : call_.tensor_bytes) {
      const Extent part = PartOfTensor(bytes, rank);
      batch.ForEachSegment(offset + part.begin * Element::kBytes,
                           (part.end - part.begin) * Element::kBytes,
                           [&](std::span<std::byte> segment) { segments.push_back(segment); });
      offset += bytes;
    }
    return ByteStream(std::move(segments));
  }

  CollectiveBackend& backend_;
  CollectiveCall& call_;
  const int rank_;
  std::size_t slice_elements_ = 0;
  std::vector<Extent> tensors_;            // within the slice, including empty ones
  std::vector<ByteStream> results_;        // the slices of the output, by rank
  std::unique_ptr<Value[]> memory_;        // one slice per present rank
  std::vector<std::span<Value>> vectors_;  // the current tree level, in memory_
};

}  // namespace

Status RunAdasum(CollectiveBackend& backend, int rank, CollectiveCall& call) {
  Check(call.params.kind == OpKind::kAllreduce && call.params.reduce_op == ReduceOp::kAdasum,
        "RunAdasum is called for an Adasum allreduce");
  Check(call.bytes_per_rank.size() == 1 && call.outputs.size() == 1 &&
            call.outputs[0].size() == call.bytes_per_rank[0],
        "the output has the agreed size");
  Check(call.absent.Contains(rank) ||
            (call.inputs.size() == 1 && call.inputs[0].size() == call.bytes_per_rank[0]),
        "the input has the agreed size");
  Check(call.absent.count() < call.size, "at least one rank contributes an operand");
  switch (call.params.dtype) {
    case DType::kFloat16:
      return Adasum<adasum::Half>(backend, rank, call).Run();
    case DType::kBFloat16:
      return Adasum<adasum::BFloat16>(backend, rank, call).Run();
    case DType::kFloat32:
      return Adasum<adasum::Plain<float>>(backend, rank, call).Run();
    case DType::kFloat64:
      return Adasum<adasum::Plain<double>>(backend, rank, call).Run();
    default:
      InvariantFailed("adasum takes fp16, bf16, fp32 or fp64", std::source_location::current());
  }
}

}  // namespace hora
