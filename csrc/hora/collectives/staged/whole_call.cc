#include "hora/collectives/staged/whole_call.h"

#include <algorithm>
#include <cstring>
#include <memory>
#include <vector>

#include "hora/base/int_math.h"
#include "hora/collectives/adasum.h"
#include "hora/collectives/staged/chunk_pipeline.h"

namespace hora {
namespace {

using CopyDirection = StagingTransfers::Direction;

// Alignment of the streams in host memory. A cache line suffices for every dtype.
constexpr std::size_t kStreamAlignment = 64;

std::size_t AlignedBytesOf(const std::vector<ByteStream>& streams) {
  std::size_t bytes = 0;
  for (const ByteStream& stream : streams) bytes += RoundUp(stream.size(), kStreamAlignment);
  return bytes;
}

// Places the streams from `memory` on, and appends their host streams to `host`.
std::vector<StagedRange> PlaceStreams(std::vector<ByteStream>& streams, std::byte* memory,
                                      std::vector<ByteStream>& host) {
  std::vector<StagedRange> ranges;
  for (ByteStream& stream : streams) {
    ranges.push_back({&stream, 0, {memory, stream.size()}});
    host.push_back(ByteStream({ranges.back().host}));
    memory += RoundUp(stream.size(), kStreamAlignment);
  }
  return ranges;
}

// The copies of a call, whose host memory is `area`, or pageable if that is null.
class WholeCopies {
 public:
  WholeCopies(StagingTransfers& transfers, StagingArea* area, std::size_t chunk_bytes)
      : transfers_(transfers), area_(area), chunk_bytes_(chunk_bytes) {}

  // Returns once the data is on the host, or once its copy to the device is enqueued.
  Status Run(CopyDirection direction, std::span<const StagedRange> ranges) {
    if (area_ != nullptr) return Copy(direction, ranges, *area_);
    for (const StagedRange& range : ranges) {
      for (std::size_t offset = 0; offset < range.host.size(); offset += chunk_bytes_) {
        const std::size_t bytes = std::min(chunk_bytes_, range.host.size() - offset);
        Status status =
            CopyPageable(direction, {range.device, offset, range.host.subspan(offset, bytes)});
        if (!status.ok()) return status;
      }
    }
    return Status::Ok();
  }

  const EventPool::Lease& last_copy() const { return last_copy_; }  // null if there was none

 private:
  Status Copy(CopyDirection direction, std::span<const StagedRange> ranges, StagingArea& area) {
    if (Status status = transfers_.Copy(direction, ranges, area); !status.ok()) return status;
    last_copy_ = area.used;
    if (direction == CopyDirection::kToDevice) return Status::Ok();
    const Result<bool> is_done = transfers_.Await(area);
    return is_done ? Status::Ok() : is_done.error();
  }

  Status CopyPageable(CopyDirection direction, const StagedRange& range) {
    const Result<StagingArea*> area = transfers_.AwaitArea(chunk_bytes_);
    if (!area) return area.error();
    const StagedRange pinned{
        range.device, range.offset, {(*area)->memory.get(), range.host.size()}};
    const bool is_upload = direction == CopyDirection::kToDevice;
    if (is_upload) std::memcpy(pinned.host.data(), range.host.data(), range.host.size());
    if (Status status = Copy(direction, {&pinned, 1}, **area); !status.ok()) return status;
    if (!is_upload) std::memcpy(range.host.data(), pinned.host.data(), range.host.size());
    transfers_.Release(**area);
    return Status::Ok();
  }

  StagingTransfers& transfers_;
  StagingArea* const area_;
  const std::size_t chunk_bytes_;
  EventPool::Lease last_copy_;
};

}  // namespace

Status StageWholeCall(CollectiveCall& call, CollectiveBackend& inner, StagingTransfers& transfers,
                      const StagingOptions& options) {
  using enum CopyDirection;
  transfers.Describe(call);
  const Result<EventPool::Lease> ready = transfers.Mark(call.stream);
  if (!ready) return ready.error();
  for (const CopyDirection direction : {kToHost, kToDevice}) {
    if (Status status = transfers.OrderAfter(direction, {&*ready, 1}); !status.ok()) return status;
  }
  if (!Contributes(call, options.rank)) call.inputs.clear();
  const std::size_t input_bytes = AlignedBytesOf(call.inputs);
  const std::size_t bytes = input_bytes + AlignedBytesOf(call.outputs);
  const Result<StagingArea*> area =
      transfers.AwaitArea(bytes, /*is_optional=*/bytes > options.chunk_bytes);
  if (!area) return area.error();
  std::unique_ptr<std::byte[]> pageable;
  if (*area == nullptr) pageable = std::make_unique_for_overwrite<std::byte[]>(bytes);
  std::byte* const memory = *area == nullptr ? pageable.get() : (*area)->memory.get();

  CollectiveCall host = MakeHostCall(call);
  host.bytes_per_rank = call.bytes_per_rank;
  host.tensor_bytes = call.tensor_bytes;
  const auto inputs = PlaceStreams(call.inputs, memory, host.inputs);
  const auto outputs = PlaceStreams(call.outputs, memory + input_bytes, host.outputs);
  WholeCopies copies(transfers, *area, options.chunk_bytes);
  if (Status status = copies.Run(kToHost, inputs); !status.ok()) return status;
  Status status =
      call.params.is_adasum() ? RunAdasum(inner, options.rank, host) : inner.Execute(host);
  if (status.ok()) status = copies.Run(kToDevice, outputs);
  if (!status.ok()) return status;
  if (*area != nullptr) transfers.Release(**area);
  return transfers.OrderAfter(call.stream, copies.last_copy());
}

}  // namespace hora
