#include "hora/collectives/compressed_backend.h"

#include <algorithm>
#include <array>
#include <cstdint>
#include <functional>
#include <numeric>
#include <optional>
#include <ranges>
#include <span>
#include <utility>

#include "hora/base/check.h"
#include "hora/collectives/call_pipeline.h"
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

// Turns one call into a chain of calls that only move bytes, and works in steps. A step has one
// slice per rank, which consists of that rank's part of each section. A part is encoded in chunks.
class CompressedBackend::Exchange {
 public:
  Exchange(CompressedBackend& group, const CollectiveCall& call)
      : group_(group),
        rank_(group.rank_),
        memory_(std::exchange(group.spare_memory_, {})),
        call_(call),
        operand_compression_(call.params.compression),
        sum_compression_(CompressionForSum(operand_compression_, call.size)),
        dtype_(call.params.dtype),
        element_bytes_(SizeOf(dtype_)),
        factor_(
            static_cast<float>(call.params.prescale * call.params.postscale /
                               (call.params.reduce_op == ReduceOp::kAverage ? call.divisor : 1))),
        steps_(GroupSections(call_, kStepElements * element_bytes_)),
        slices_(static_cast<std::size_t>(call.size)) {}

  CollectiveCall FirstCall() { return BeginStep(); }

  // Processes the bytes that the previous call has received. See CallPipeline::NextCall.
  std::optional<CollectiveCall> NextCall() {
    if (stage_ == Stage::kGatherSums) return EndStep();
    if (stage_ == Stage::kForwardRackSums) {
      AddReceived(RackSumsHop());
      return GatherSums();
    }
    AddReceived(OperandsHop());
    return group_.racks_.empty() ? GatherSums() : ForwardRackSums();
  }

 private:
  // The calls of a step, in order.
  enum class Stage : std::uint8_t { kCollectOperands, kForwardRackSums, kGatherSums };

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
    int owner = 0;
    bool is_collected = false;   // by this rank, which includes its own slice
    std::size_t sum_offset = 0;  // within Memory::sum, if it is collected
  };
  // One alltoall, in which each rank passes its share of a slice's sum towards the owner.
  struct Hop {
    const Compression& compression;
    std::size_t Extent::*bytes;                      // selects the sizes for that compression
    std::byte* encoded;                              // the slices that this rank sends
    std::function<int(int rank, int owner)> target;  // `rank` itself if it sends nothing
  };

  Slice& own() { return slices_[static_cast<std::size_t>(rank_)]; }

  CollectiveCall BeginStep() {
    Partition(steps_[step_]);
    return CollectOperands();
  }

  std::optional<CollectiveCall> EndStep() {
    DecodeResults(steps_[step_].section_bytes.size());
    if (++step_ < steps_.size()) return BeginStep();
    Memory& spare = group_.spare_memory_;
    if (memory_.sent.size() >= spare.sent.size()) spare = std::move(memory_);
    return std::nullopt;
  }

  // Splits each section of `step` among the ranks.
  void Partition(const SectionGroup& step) {
    Extent at;
    std::size_t collected = 0;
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
      slice.owner = rank;
      slice.is_collected = group_.CollectorOf(rank_, rank) == rank_;
      slice.sum_offset = collected;
      if (slice.is_collected) collected += slice.size.elements;
    }
    if (memory_.sum.size() < collected) memory_.sum.resize(collected);
    if (!group_.racks_.empty()) EnsureCapacity(memory_.forwarded, at.sums);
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
    return {.params = {.kind = kind, .dtype = DType::kUInt8}, .size = call_.size};
  }

  static ByteStream StreamOf(std::byte* memory, std::size_t bytes) {
    return bytes == 0 ? ByteStream() : ByteStream({std::span(memory, bytes)});
  }

  // Returns the buffer for this rank's sum of `chunk`, whose slice it must collect.
  std::span<float> SumOf(const Slice& slice, const Chunk& chunk) {
    const std::size_t offset = slice.sum_offset + chunk.begin.elements - slice.begin.elements;
    return std::span(memory_.sum).subspan(offset, chunk.elements);
  }

  Hop OperandsHop() {
    return {operand_compression_, &Extent::operands, memory_.sent.data(),
            [this](int rank, int owner) { return group_.CollectorOf(rank, owner); }};
  }

  Hop RackSumsHop() {
    return {sum_compression_, &Extent::sums, memory_.forwarded.data(), [this](int rank, int owner) {
              return group_.CollectorOf(rank, owner) == rank ? owner : rank;
            }};
  }

  CollectiveCall CollectOperands() {
    stage_ = Stage::kCollectOperands;
    for (const Slice& slice : slices_) {
      for (const Chunk& chunk : slice.chunks) {
        if (slice.is_collected) {
          std::ranges::copy(LoadOperand(chunk), SumOf(slice, chunk).begin());
        } else {
          Encode(operand_compression_, LoadOperand(chunk),
                 memory_.sent.data() + chunk.begin.operands);
        }
      }
    }
    return AlltoallOf(OperandsHop());
  }

  CollectiveCall ForwardRackSums() {
    stage_ = Stage::kForwardRackSums;
    for (const Slice& slice : slices_) {
      if (!slice.is_collected || slice.owner == rank_) continue;
      for (const Chunk& chunk : slice.chunks) {
        Encode(sum_compression_, SumOf(slice, chunk), memory_.forwarded.data() + chunk.begin.sums);
      }
    }
    return AlltoallOf(RackSumsHop());
  }

  // Returns the bytes that each rank sends to each rank.
  std::vector<std::uint64_t> TableOf(const Hop& hop) const {
    std::vector<std::uint64_t> table(slices_.size() * slices_.size());
    for (int from = 0; from < call_.size; ++from) {
      for (const Slice& slice : slices_) {
        const int to = hop.target(from, slice.owner);
        if (to != from)
          table[static_cast<std::size_t>(from * call_.size + to)] += slice.size.*hop.bytes;
      }
    }
    return table;
  }

  // Returns the call of a hop, and records the slices that it receives.
  CollectiveCall AlltoallOf(const Hop& hop) {
    std::vector<std::vector<std::span<std::byte>>> sent(slices_.size());
    received_.assign(slices_.size(), {});
    std::vector<std::size_t> received_bytes(slices_.size());
    for (const Slice& slice : slices_) {
      const std::size_t bytes = slice.size.*hop.bytes;
      if (bytes == 0) continue;
      if (const int to = hop.target(rank_, slice.owner); to != rank_) {
        sent[static_cast<std::size_t>(to)].emplace_back(hop.encoded + slice.begin.*hop.bytes,
                                                        bytes);
        continue;
      }
      for (int from = 0; slice.is_collected && from < call_.size; ++from) {
        if (from == rank_ || hop.target(from, slice.owner) != rank_) continue;
        received_[static_cast<std::size_t>(from)].push_back(&slice);
        received_bytes[static_cast<std::size_t>(from)] += bytes;
      }
    }
    CollectiveCall alltoall = MakeByteCall(OpKind::kAlltoall);
    if (group_.NeedsAlltoallTable()) alltoall.bytes_per_rank = TableOf(hop);
    const std::size_t total = std::reduce(received_bytes.begin(), received_bytes.end());
    std::byte* next = EnsureCapacity(memory_.received, total).data();
    for (std::size_t peer = 0; peer < slices_.size(); next += received_bytes[peer++]) {
      alltoall.inputs.emplace_back(std::move(sent[peer]));
      alltoall.outputs.push_back(StreamOf(next, received_bytes[peer]));
    }
    return alltoall;
  }

  // Adds the slices that a hop has received to this rank's sums, in the order of their senders.
  void AddReceived(const Hop& hop) {
    const std::byte* next = memory_.received.data();
    for (const Slice* const slice : received_ | std::views::join) {
      for (const Chunk& chunk : slice->chunks) {
        const std::byte* const encoded = next + (chunk.begin.*hop.bytes - slice->begin.*hop.bytes);
        Add(Decoded(hop.compression, encoded, chunk.elements), SumOf(*slice, chunk));
      }
      next += slice->size.*hop.bytes;
    }
  }

  CollectiveCall GatherSums() {
    stage_ = Stage::kGatherSums;
    for (const Chunk& chunk : own().chunks) {
      Encode(sum_compression_, SumOf(own(), chunk), memory_.results.data() + chunk.begin.sums);
    }
    CollectiveCall gather = MakeByteCall(OpKind::kAllgather);
    for (const Slice& slice : slices_) {
      gather.bytes_per_rank.push_back(slice.size.sums);
      gather.outputs.push_back(
          StreamOf(memory_.results.data() + slice.begin.sums, slice.size.sums));
    }
    gather.inputs = {gather.outputs[static_cast<std::size_t>(rank_)]};
    return gather;
  }

  // Stores the error of the one encoding that this rank has made of `chunk`.
  void UpdateResiduals(const Slice& slice, const Chunk& chunk) {
    if (!slice.is_collected) {
      const std::byte* const sent = memory_.sent.data() + chunk.begin.operands;
      return StoreResidual(LoadOperand(chunk), Decoded(operand_compression_, sent, chunk.elements),
                           chunk.residuals());
    }
    const auto& sums = slice.owner == rank_ ? memory_.results : memory_.forwarded;
    StoreResidual(SumOf(slice, chunk),
                  Decoded(sum_compression_, sums.data() + chunk.begin.sums, chunk.elements),
                  chunk.residuals());
  }

  void DecodeResults(std::size_t sections) {
    const std::vector<bool> updates_residuals =
        call_.residuals.empty() ? std::vector<bool>(sections) : FiniteSections(sections);
    for (const Slice& slice : slices_) {
      for (const Chunk& chunk : slice.chunks) {
        if (updates_residuals[chunk.section]) UpdateResiduals(slice, chunk);
        const std::byte* const encoded = memory_.results.data() + chunk.begin.sums;
        StoreFloats(dtype_, Decoded(sum_compression_, encoded, chunk.elements), chunk.output);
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

  CompressedBackend& group_;
  const int rank_;
  Memory memory_;
  CollectiveCall call_;
  const Compression operand_compression_;
  const Compression sum_compression_;
  const DType dtype_;
  const std::size_t element_bytes_;
  const float factor_;
  const std::vector<SectionGroup> steps_;
  std::size_t step_ = 0;
  Stage stage_ = Stage::kCollectOperands;
  std::vector<Slice> slices_;                        // indexed by owning rank
  std::vector<std::vector<const Slice*>> received_;  // in the current hop, indexed by sender
  std::array<float, kChunkElements> operand_;
  std::array<float, kChunkElements> decoded_;
};

CompressedBackend::CompressedBackend(std::shared_ptr<CollectiveBackend> backend, int rank,
                                     bool inside_host, const std::vector<int>& racks)
    : backend_(std::move(backend)), rank_(rank), inside_host_(inside_host) {
  std::map<int, std::vector<int>> members;
  for (int member = 0; const int rack : racks) members[rack].push_back(member++);
  if (members.size() <= 1 || members.size() == racks.size()) return;
  racks_ = racks;
  // The members of a rack take turns at collecting the slices of the other racks.
  for (const auto& [rack, ranks] : members) {
    std::size_t turn = 0;
    for (int owner = 0; const int rack_of_owner : racks) {
      collectors_[rack].push_back(rack_of_owner == rack ? owner : ranks[turn++ % ranks.size()]);
      ++owner;
    }
  }
}

int CompressedBackend::CollectorOf(int rank, int owner) const {
  if (racks_.empty()) return owner;
  return collectors_.at(racks_[static_cast<std::size_t>(rank)])[static_cast<std::size_t>(owner)];
}

bool CompressedBackend::Compresses(const CollectiveCall& call) const {
  const Compression& compression = call.params.compression;
  return compression.is_on() && call.params.kind == OpKind::kAllreduce && call.size > 1 &&
         (!inside_host_ || compression.inside_hosts) && call.absent.empty() &&
         call.bytes_per_rank[0] > 0;
}

Status CompressedBackend::Execute(CollectiveCall& call) {
  if (!Compresses(call)) return backend_->Execute(call);
  CheckCall(call, rank_, call.size);
  Exchange exchange(*this, call);
  for (std::optional next = exchange.FirstCall(); next; next = exchange.NextCall()) {
    if (Status status = backend_->Execute(*next); !status.ok()) return status;
  }
  return Status::Ok();
}

bool CompressedBackend::TryStart(const CollectiveCall& call) {
  if (!Compresses(call)) return backend_->TryStart(call);
  if (pipeline() == nullptr) return false;
  CheckCall(call, rank_, call.size);
  const auto exchange = std::make_shared<Exchange>(*this, call);
  pipeline()->Start(exchange->FirstCall(), [exchange] { return exchange->NextCall(); });
  return true;
}

}  // namespace hora
