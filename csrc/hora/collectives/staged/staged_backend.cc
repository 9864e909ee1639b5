#include "hora/collectives/staged/staged_backend.h"

#include <algorithm>
#include <array>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/collectives/adasum.h"
#include "hora/collectives/check_call.h"
#include "hora/collectives/chunks.h"
#include "hora/collectives/hierarchical/partition.h"
#include "hora/collectives/staged/transfers.h"
#include "hora/collectives/tensor_sections.h"

namespace hora {
namespace {

// Alignment of streams and chunks in pinned memory. A cache line suffices for every dtype.
constexpr std::uint64_t kAlignment = 64;
// One area each for the device-to-host copy, the collective and the host-to-device copy.
constexpr std::size_t kAreas = 3;

std::uint64_t Aligned(std::uint64_t bytes) { return CeilDivide(bytes, kAlignment) * kAlignment; }

// Returns the segments of [offset, offset + count), with adjacent segments merged.
std::vector<std::span<std::byte>> MergedSegments(ByteStream& stream, std::size_t offset,
                                                 std::size_t count) {
  std::vector<std::span<std::byte>> parts;
  stream.ForEachSegment(offset, count, [&](std::span<std::byte> segment) {
    const bool is_adjacent =
        !parts.empty() && parts.back().data() + parts.back().size() == segment.data();
    if (is_adjacent) {
      parts.back() = {parts.back().data(), parts.back().size() + segment.size()};
    } else {
      parts.push_back(segment);
    }
  });
  return parts;
}

using Copies = std::vector<SegmentCopy>;

void AddCopiesToHost(ByteStream& stream, std::size_t offset, std::span<std::byte> to,
                     Copies& copies) {
  std::byte* next = to.data();
  for (const std::span<std::byte> part : MergedSegments(stream, offset, to.size())) {
    copies.push_back({part.data(), next, part.size()});
    next += part.size();
  }
}

void AddCopiesToDevice(std::span<const std::byte> from, ByteStream& stream, std::size_t offset,
                       Copies& copies) {
  const std::byte* next = from.data();
  for (const std::span<std::byte> part : MergedSegments(stream, offset, from.size())) {
    copies.push_back({next, part.data(), part.size()});
    next += part.size();
  }
}

bool IsSameMemory(ByteStream& a, ByteStream& b) {
  const auto segments_a = MergedSegments(a, 0, a.size()),
             segments_b = MergedSegments(b, 0, b.size());
  return std::ranges::equal(segments_a, segments_b, [](auto left, auto right) {
    return left.data() == right.data() && left.size() == right.size();
  });
}

// Returns a host call with the parameters of `call`, but without its streams and sizes.
CollectiveCall MakeHostCall(const CollectiveCall& call) {
  CollectiveCall host{
      .params = call.params, .size = call.size, .absent = call.absent, .divisor = call.divisor};
  host.params.device = Device{};
  return host;
}

}  // namespace

class StagedBackend::State {
 public:
  State(std::shared_ptr<DeviceRuntime> runtime, int device, std::shared_ptr<PinnedPool> pinned,
        CollectiveBackend& inner, StagingOptions options)
      : options_(std::move(options)),
        chunk_bytes_(std::max(kAlignment, options_.chunk_bytes / kAlignment * kAlignment)),
        inner_(inner),
        transfers_(std::move(runtime), device, std::move(pinned), options_) {}

  const CollectiveBackend& inner() const { return inner_; }

  Status Execute(CollectiveCall& call) {
    if (!failure_.ok()) return failure_;
    // Set in advance, because an exception from the inner backend also desynchronizes the ranks.
    failure_ = Error(StatusCode::kInternal, "an earlier operation violated an invariant");
    Status status = Run(call);
    if (!status.ok()) transfers_.Abandon(call.stream);
    return failure_ = std::move(status);
  }

 private:
  Status Run(CollectiveCall& call) {
    if (!TraitsOf(call.params.kind).has_tensors) {
      CollectiveCall host = MakeHostCall(call);
      return inner_.Execute(host);
    }
    if (!call.params.is_adasum()) CheckCall(call, options_.rank, call.size);
    if (Status status = transfers_.BeginOperation(call); !status.ok()) return status;
    const bool pipelined = IsPipelined(call.params);
    if (Status status = pipelined ? RunPipelined(call) : RunWhole(call); !status.ok())
      return status;
    return transfers_.EndOperation(call.stream);
  }

  // Returns whether each chunk of the output depends only on the same chunk of the inputs.
  static bool IsPipelined(const OpParams& params) {
    switch (params.kind) {
      case OpKind::kAllreduce:
        return !params.is_adasum();
      case OpKind::kBroadcast:
        return true;
      case OpKind::kAllgather:
      case OpKind::kAlltoall:
      case OpKind::kReducescatter:
      case OpKind::kBarrier:
      case OpKind::kJoin:
        break;
    }
    return false;
  }

  bool Contributes(const CollectiveCall& call) const {
    if (call.params.kind == OpKind::kBroadcast) return call.params.root_rank == options_.rank;
    return !call.absent.Contains(options_.rank);
  }

  // Returns at least one chunk. Only the chunks of a compressed allreduce list their sections.
  std::vector<SectionGroup> ChunksOf(CollectiveCall& call) const {
    const std::uint64_t total = call.bytes_per_rank[0];
    if (call.params.compression.is_on() && total > 0) return GroupSections(call, chunk_bytes_);
    std::vector<SectionGroup> chunks(std::max<std::uint64_t>(1, CeilDivide(total, chunk_bytes_)));
    const EvenSplit split(total, chunks.size());
    for (std::size_t i = 0; i < chunks.size(); ++i) {
      chunks[i] = {.offset = split.OffsetAt(i), .bytes = split.BytesAt(i)};
    }
    return chunks;
  }

  Status RunPipelined(CollectiveCall& call) {
    const std::vector<SectionGroup> split = ChunksOf(call);
    const std::uint64_t chunks = split.size();
    const std::uint64_t area_bytes =
        std::ranges::max_element(split, {}, &SectionGroup::bytes)->bytes;
    const bool contributes = Contributes(call);
    const bool is_in_place_root = contributes && call.params.kind == OpKind::kBroadcast &&
                                  IsSameMemory(call.inputs[0], call.outputs[0]);
    std::array<StagingArea*, kAreas> areas{};
    for (std::size_t i = 0; i < std::min<std::uint64_t>(kAreas, chunks); ++i) {
      const Result<StagingArea*> area = transfers_.Take(area_bytes);
      if (!area) return area.error();
      areas[i] = *area;
    }
    const auto memory_of = [&](std::uint64_t chunk) {
      return std::span(areas[chunk % kAreas]->memory.get(), split[chunk].bytes);
    };
    const auto copy_to_host = [&](std::uint64_t chunk) {
      if (!contributes || chunk >= chunks) return Status::Ok();
      copies_.clear();
      AddCopiesToHost(call.inputs[0], split[chunk].offset, memory_of(chunk), copies_);
      return transfers_.CopyToHost(copies_, *areas[chunk % kAreas]);
    };
    if (Status status = copy_to_host(0); !status.ok()) return status;
    for (std::uint64_t chunk = 0; chunk < chunks; ++chunk) {
      // Reuses the area of chunk - 2, whose copy to the device overlapped the previous chunk.
      if (Status status = copy_to_host(chunk + 1); !status.ok()) return status;
      StagingArea& area = *areas[chunk % kAreas];
      if (Status status = transfers_.Await(area); !status.ok()) return status;
      if (Status status = ExecuteChunk(memory_of(chunk), split[chunk], call); !status.ok())
        return status;
      if (is_in_place_root) continue;
      copies_.clear();
      AddCopiesToDevice(memory_of(chunk), call.outputs[0], split[chunk].offset, copies_);
      if (Status status = transfers_.CopyToDevice(copies_, area); !status.ok()) return status;
    }
    return Status::Ok();
  }

  Status ExecuteChunk(std::span<std::byte> memory, const SectionGroup& chunk,
                      CollectiveCall& call) {
    CollectiveCall host = MakeHostCall(call);
    host.bytes_per_rank = {chunk.bytes};
    host.tensor_bytes = chunk.section_bytes;
    host.outputs = {ByteStream({memory})};
    if (Contributes(call)) host.inputs = host.outputs;
    if (!call.residuals.empty()) {
      const ByteRange range{chunk.offset, chunk.offset + chunk.bytes};
      host.residuals = PartOf(call.residuals, ResidualRangeOf(range, call.params.dtype));
    }
    return inner_.Execute(host);
  }

  Status RunWhole(CollectiveCall& call) {
    const bool contributes = Contributes(call);
    if (!contributes) call.inputs.clear();
    std::uint64_t bytes = 0;
    for (const ByteStream& input : call.inputs) bytes += Aligned(input.size());
    for (const ByteStream& output : call.outputs) bytes += Aligned(output.size());
    const Result<StagingArea*> area = transfers_.Take(bytes);
    if (!area) return area.error();

    CollectiveCall host = MakeHostCall(call);
    host.bytes_per_rank = call.bytes_per_rank;
    host.tensor_bytes = call.tensor_bytes;
    std::byte* next = (*area)->memory.get();
    copies_.clear();
    for (ByteStream& input : call.inputs) {
      const std::span<std::byte> staged(next, input.size());
      AddCopiesToHost(input, 0, staged, copies_);
      host.inputs.push_back(ByteStream({staged}));
      next += Aligned(input.size());
    }
    if (Status status = transfers_.CopyToHost(copies_, **area); !status.ok()) return status;
    copies_.clear();
    for (ByteStream& output : call.outputs) {
      const std::span<std::byte> staged(next, output.size());
      AddCopiesToDevice(staged, output, 0, copies_);
      host.outputs.push_back(ByteStream({staged}));
      next += Aligned(output.size());
    }
    if (Status status = transfers_.Await(**area); !status.ok()) return status;
    Status status = call.params.is_adasum() ? RunAdasum(inner_, options_.rank, host)  //
                                            : inner_.Execute(host);
    if (!status.ok()) return status;
    return transfers_.CopyToDevice(copies_, **area);
  }

  const StagingOptions options_;
  const std::uint64_t chunk_bytes_;
  CollectiveBackend& inner_;
  Transfers transfers_;
  Status failure_;
  Copies copies_;  // reused to avoid allocations
};

StagedBackend::StagedBackend(std::shared_ptr<DeviceRuntime> runtime, int device,
                             std::shared_ptr<PinnedPool> pinned, CollectiveBackend& inner,
                             StagingOptions options)
    : state_(std::make_unique<State>(std::move(runtime), device, std::move(pinned), inner,
                                     std::move(options))) {}

StagedBackend::~StagedBackend() = default;

bool StagedBackend::Supports(const OpParams& params) const {
  if (params.device.type != DeviceType::kCuda) return false;
  OpParams host = params;
  host.device = Device{};
  if (params.is_adasum()) {
    if (!IsReducible(params.dtype, ReduceOp::kAdasum)) return false;
    host.reduce_op = ReduceOp::kSum;  // Adasum needs only data-movement collectives
  }
  return state_->inner().Supports(host);
}

void StagedBackend::Retune(const Tuning&) {}

Status StagedBackend::Execute(CollectiveCall& call) { return state_->Execute(call); }

}  // namespace hora
