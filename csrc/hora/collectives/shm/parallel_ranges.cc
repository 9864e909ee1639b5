#include "hora/collectives/shm/parallel_ranges.h"

#include "hora/base/clock.h"
#include "hora/base/copy_bytes.h"
#include "hora/collectives/shm/nontemporal_copy.h"

namespace hora {
namespace {

// Shorter copies into a window are not worth timing, and always use cached stores.
constexpr std::size_t kMinTimedBytes = 16u << 10;

// Returns a function like memcpy.
auto CopyFunction(Stores stores, LineOrder order) {
  return [stores, order](std::byte* to, const std::byte* from, std::size_t bytes) {
    if (stores == Stores::kNonTemporal) return CopyNonTemporal(order, to, from, bytes);
    CopyBytes(to, from, bytes);
  };
}

// FasterLineOrder may run a measurement, so only the caller's thread calls it, and only if needed.
auto OutputCopyFunction(Stores stores) {
  return CopyFunction(stores,
                      stores == Stores::kCached ? LineOrder::kSequential : FasterLineOrder());
}

}  // namespace

Stores StoresFor(std::uint64_t result_bytes) {
  return result_bytes >= kNonTemporalMinBytes ? Stores::kNonTemporal : Stores::kCached;
}

void ParallelRanges::Begin(const CollectiveCall& call) {
  kind_ = call.params.kind;
  is_large_ = pool_ != nullptr &&
              std::max(TotalBytes(call.inputs), TotalBytes(call.outputs)) >= kMinCallBytes;
}

void ParallelRanges::Gather(ByteStream& stream, std::size_t offset, std::span<std::byte> to) {
  if (to.size() < kMinTimedBytes) return stream.Gather(offset, to);
  const auto gather = [&](Stores stores) {
    const auto copy = CopyFunction(stores, LineOrder::kSequential);
    ForEachPiece(stream, stream, offset, to.size(), 1, [&](int, const Piece& piece) {
      copy(to.data() + piece.offset, piece.from, piece.bytes);
    });
  };
  // An allreduce writes its result to the same cache lines, so this core holds them for the next
  // copy.
  if (kind_ == OpKind::kAllreduce) return gather(Stores::kCached);
  StoreSelector& selector = selectors_[static_cast<std::size_t>(kind_)];
  const TimePoint start = Now();
  gather(selector.next());
  selector.Record(static_cast<double>((Now() - start).count()) / static_cast<double>(to.size()));
}

void ParallelRanges::Scatter(ByteStream& stream, std::size_t offset,
                             std::span<const std::byte> from, Stores stores) {
  const auto copy = OutputCopyFunction(stores);
  ForEachPiece(stream, stream, offset, from.size(), 1, [&](int, const Piece& piece) {
    copy(piece.to, from.data() + piece.offset, piece.bytes);
  });
}

void ParallelRanges::Copy(ByteStream& from, ByteStream& to, std::size_t offset, std::size_t count,
                          Stores stores) {
  // An in-place operation has nothing to copy, and must not wake the helpers for it.
  const std::byte* const contiguous = ContiguousDataOrNull(from, offset, count);
  if (contiguous != nullptr && contiguous == ContiguousDataOrNull(to, offset, count)) return;
  const auto copy = OutputCopyFunction(stores);
  ForEachPiece(from, to, offset, count, 1, [&](int, const Piece& piece) {
    if (piece.from != piece.to) copy(piece.to, piece.from, piece.bytes);
  });
}

}  // namespace hora
