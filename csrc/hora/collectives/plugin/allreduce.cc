// Allreduce through a plugin library (Gloo or MPI).
#include <cstring>

#include "hora/collectives/byte_stream_ops.h"
#include "hora/collectives/chunks.h"
#include "hora/collectives/plugin/plugin_communicator.h"
#include "hora/collectives/single_rank.h"
#include "hora/kernels/reduce/reduce.h"

namespace hora {
namespace {

// Up to this total operand size, allgathering all operands is faster than reducing in slices.
constexpr std::uint64_t kGatherBytes = 64u << 10;

// NaN payloads may differ between ranks that added in different orders. max(x, x) leaves numbers
// unchanged and turns every NaN into the canonical NaN of hora's kernels.
void CanonicalizeNans(DType dtype, std::span<std::byte> bytes) {
  std::byte* const values = bytes.data();
  const std::byte* const twice[] = {values, values};
  Reduce({.dtype = dtype, .op = ReduceOp::kMax}, twice, {&values, 1}, bytes.size() / SizeOf(dtype));
}

// Runs one chunk at a time. If the library supports the dtype and op, the library reduces and hora
// applies the scale factors. Otherwise the library only transfers the operands, and hora's kernels
// reduce them in rank order: each rank reduces one slice, or the whole chunk if the chunk is small.
class ChunkedAllreduce {
 public:
  ChunkedAllreduce(PluginCommunicator& group, PluginStaging staging, CollectiveCall& call)
      : group_(group),
        staging_(staging),
        call_(call),
        spec_(SpecOf(call)),
        element_bytes_(SizeOf(spec_.dtype)),
        contributes_(!call.absent.Contains(group.rank())),
        output_(call.outputs[0]) {}

  Status Run() {
    const std::uint64_t total = call_.bytes_per_rank[0];
    const bool by_library = LibraryReduces();
    for (std::uint64_t offset = 0; offset < total; offset += staging_.chunk_bytes) {
      const auto count =
          static_cast<std::size_t>(std::min<std::uint64_t>(total - offset, staging_.chunk_bytes));
      Status status;
      if (by_library) {
        status = ReduceInLibrary(offset, count);
      } else if (count * static_cast<std::uint64_t>(group_.size()) <= kGatherBytes) {
        status = ReduceGathered(offset, count);
      } else {
        status = ReduceSliced(offset, count);
      }
      if (!status.ok()) return status;
    }
    return Status::Ok();
  }

 private:
  // The library sees a complex number as two floats.
  DType LibraryType() const { return ComponentOf(spec_.dtype); }

  ReduceOp LibraryOp() const { return spec_.op == ReduceOp::kAverage ? ReduceOp::kSum : spec_.op; }

  bool HasScales() const { return spec_.prescale != 1.0 || spec_.postscale != 1.0; }

  // Scaled or averaged integers need exact sums, and 16-bit floats a single final rounding. A
  // library orders the operands of an element by its position in the buffer, which depends on
  // fusion. That order affects the rounding of floats unless there are only two operands.
  bool LibraryReduces() const {
    if (!call_.absent.empty() || !group_.Reduces(LibraryType(), LibraryOp())) return false;
    if (LibraryType() == DType::kFloat32 || LibraryType() == DType::kFloat64) {
      return group_.size() == 2;
    }
    return !IsFloatingPoint(spec_.dtype) && spec_.op != ReduceOp::kAverage && !HasScales();
  }

  Status ReduceInLibrary(std::size_t offset, std::size_t count) {
    std::byte* direct = ContiguousDataOrNull(output_, offset, count, element_bytes_);
    const std::span<std::byte> buffer =
        direct != nullptr ? std::span(direct, count) : EnsureCapacity(staging_.second, count);
    std::byte* to = buffer.data();
    call_.inputs[0].ForEachSegment(offset, count, [&](std::span<std::byte> segment) {
      if (spec_.prescale != 1.0) {
        Scale({.dtype = spec_.dtype, .prescale = spec_.prescale}, segment, to);
      } else if (segment.data() != to) {
        std::memcpy(to, segment.data(), segment.size());
      }
      to += segment.size();
    });
    if (Status status = group_.Allreduce(buffer, LibraryType(), LibraryOp()); !status.ok()) {
      return status;
    }
    const bool average = spec_.op == ReduceOp::kAverage;
    if (spec_.postscale != 1.0 || (average && spec_.divisor != 1)) {
      const ReduceSpec finish{.dtype = spec_.dtype,
                              .op = average ? ReduceOp::kAverage : ReduceOp::kSum,
                              .postscale = spec_.postscale,
                              .divisor = spec_.divisor};
      Scale(finish, buffer, buffer.data());
    } else if (IsFloatingPoint(LibraryType())) {
      CanonicalizeNans(LibraryType(), buffer);
    }
    if (direct == nullptr) output_.Scatter(offset, buffer);
    return Status::Ok();
  }

  static void Scale(const ReduceSpec& spec, std::span<const std::byte> from, std::byte* to) {
    const std::byte* const source = from.data();
    Reduce(spec, {&source, 1}, {&to, 1}, from.size() / SizeOf(spec.dtype));
  }

  // Returns this rank's operand, gathered into `memory` if it is not contiguous; null if absent.
  const std::byte* Operand(std::size_t offset, std::size_t count, std::vector<std::byte>& memory) {
    if (!contributes_) return nullptr;
    if (const std::byte* direct = ContiguousDataOrNull(call_.inputs[0], offset, count))
      return direct;
    const std::span<std::byte> scratch = EnsureCapacity(memory, count);
    call_.inputs[0].Gather(offset, scratch);
    return scratch.data();
  }

  // Returns `bytes` for each present rank and 0 for each absent rank.
  std::vector<std::uint64_t> BytesFromEachRank(std::uint64_t bytes) const {
    std::vector<std::uint64_t> from(static_cast<std::size_t>(group_.size()), bytes);
    for (const int rank : call_.absent.ranks()) from[static_cast<std::size_t>(rank)] = 0;
    return from;
  }

  // Reduces the consecutive operands of `count` bytes each. `to` may alias the first operand.
  void ReduceInto(std::byte* to, const std::byte* operands, std::size_t count) {
    const auto present = static_cast<std::size_t>(group_.size() - call_.absent.count());
    std::vector<const std::byte*> sources(present);
    for (std::size_t i = 0; i < present; ++i) sources[i] = operands + i * count;
    Reduce(spec_, sources, {&to, 1}, count / element_bytes_);
  }

  Status ReduceGathered(std::size_t offset, std::size_t count) {
    const std::byte* const operand = Operand(offset, count, staging_.first);
    const std::size_t scratch = count * static_cast<std::size_t>(group_.size());
    std::byte* const operands = EnsureCapacity(staging_.second, scratch).data();
    if (Status status = group_.Allgather(operand, operands, BytesFromEachRank(count));
        !status.ok()) {
      return status;
    }
    ReduceInto(operands, operands, count);
    output_.Scatter(offset, {operands, count});
    return Status::Ok();
  }

  Status ReduceSliced(std::size_t offset, std::size_t count) {
    const std::vector<std::uint64_t> slices = SlicesOf(count);
    const std::uint64_t own = slices[static_cast<std::size_t>(group_.rank())];
    const std::byte* const operand = Operand(offset, count, staging_.first);
    const std::vector<std::uint64_t> sends(slices.size(), 0);
    const std::size_t scratch = static_cast<std::size_t>(own) * slices.size();
    std::byte* const operands = EnsureCapacity(staging_.second, scratch).data();
    Status status =
        group_.Alltoall(operand, contributes_ ? slices : sends, operands, BytesFromEachRank(own));
    if (!status.ok()) return status;
    ReduceInto(operands, operands, static_cast<std::size_t>(own));
    std::byte* const direct = ContiguousDataOrNull(output_, offset, count);
    std::byte* const results =
        direct != nullptr ? direct : EnsureCapacity(staging_.first, count).data();
    status = group_.Allgather(operands, results, slices);
    if (status.ok() && direct == nullptr) output_.Scatter(offset, {results, count});
    return status;
  }

  // Splits a chunk evenly at element boundaries and returns the size of each rank's slice.
  std::vector<std::uint64_t> SlicesOf(std::size_t count) const {
    const auto size = static_cast<std::size_t>(group_.size());
    const std::size_t elements = count / element_bytes_;
    std::vector<std::uint64_t> bytes(size);
    for (std::size_t rank = 0; rank < size; ++rank) {
      bytes[rank] = (elements / size + (rank < elements % size ? 1 : 0)) * element_bytes_;
    }
    return bytes;
  }

  PluginCommunicator& group_;
  PluginStaging staging_;
  CollectiveCall& call_;
  const ReduceSpec spec_;
  const std::size_t element_bytes_;
  const bool contributes_;
  ByteStream& output_;
};

}  // namespace

Status PluginAllreduce(PluginCommunicator& group, PluginStaging staging, CollectiveCall& call) {
  return ChunkedAllreduce(group, staging, call).Run();
}

}  // namespace hora
