#include "hora/fusion/pack.h"

#include <iterator>
#include <utility>

#include "hora/base/check.h"

namespace hora {
namespace {

using Segments = std::vector<std::span<std::byte>>;

// Returns consecutive row ranges of a tensor.
class RowCursor {
 public:
  RowCursor(std::span<std::byte> memory, std::size_t row_bytes)
      : memory_(memory), row_bytes_(row_bytes) {}

  std::span<std::byte> Next(std::int64_t rows) {
    Check(rows >= 0, "a row count must not be negative");
    const std::size_t bytes = static_cast<std::size_t>(rows) * row_bytes_;
    Check(bytes <= memory_.size() - offset_, "a tensor must hold the rows of all ranks");
    return memory_.subspan(std::exchange(offset_, offset_ + bytes), bytes);
  }

 private:
  std::span<std::byte> memory_;
  std::size_t row_bytes_;
  std::size_t offset_ = 0;
};

std::size_t RowBytes(const Shape& shape, DType dtype) {
  return static_cast<std::size_t>(shape.elements_per_row()) * SizeOf(dtype);
}

// Returns one stream over the inputs or the outputs of all members.
std::vector<ByteStream> OneStream(std::span<const MemberBuffers> buffers,
                                  TensorView MemberBuffers::*view) {
  Segments segments;
  segments.reserve(buffers.size());
  for (const MemberBuffers& member : buffers) segments.push_back((member.*view).bytes());
  std::vector<ByteStream> streams;
  streams.emplace_back(std::move(segments));
  return streams;
}

// Returns one stream per rank, over that rank's rows of each member.
std::vector<ByteStream> StreamPerRank(const Batch& batch, std::span<const SharedResponse> agreed,
                                      std::span<const MemberBuffers> buffers,
                                      TensorView MemberBuffers::*view, int size) {
  std::vector<Segments> segments(static_cast<std::size_t>(size));
  for (Segments& stream : segments) stream.reserve(buffers.size());
  for (std::size_t i = 0; i < buffers.size(); ++i) {
    if (const auto parts = buffers[i].parts; !parts.empty()) {
      Check(parts.size() == segments.size(), "a tensor in parts must have one part per rank");
      for (std::size_t rank = 0; rank < parts.size(); ++rank) segments[rank].push_back(parts[rank]);
      continue;
    }
    const Response& response = *agreed[batch.members[i].response];
    const std::uint32_t tensor = batch.members[i].tensor;
    RowCursor cursor((buffers[i].*view).bytes(),
                     RowBytes(response.params.shape_of(tensor), response.params.dtype_of(tensor)));
    for (int rank = 0; rank < size; ++rank) {
      segments[static_cast<std::size_t>(rank)].push_back(
          cursor.Next(RowCountOf(response, tensor, rank, size)));
    }
  }
  return {std::move_iterator(segments.begin()), std::move_iterator(segments.end())};
}

void CheckBuffers(const Batch& batch, std::span<const MemberBuffers> buffers) {
  Check(TraitsOf(batch.params.kind).rows != OpTraits::Rows::kSplits,
        "an alltoall must use SplitByRows");
  Check(batch.members.size() == buffers.size(), "a batch must have one pair of buffers per member");
}

}  // namespace

std::vector<ByteStream> InputStreams(const Batch& batch, std::span<const SharedResponse> agreed,
                                     std::span<const MemberBuffers> buffers, int size) {
  CheckBuffers(batch, buffers);
  if (!TraitsOf(batch.params.kind).input_per_rank) return OneStream(buffers, &MemberBuffers::input);
  return StreamPerRank(batch, agreed, buffers, &MemberBuffers::input, size);
}

std::vector<ByteStream> OutputStreams(const Batch& batch, std::span<const SharedResponse> agreed,
                                      std::span<const MemberBuffers> buffers, int size) {
  CheckBuffers(batch, buffers);
  if (!TraitsOf(batch.params.kind).output_per_rank)
    return OneStream(buffers, &MemberBuffers::output);
  return StreamPerRank(batch, agreed, buffers, &MemberBuffers::output, size);
}

std::vector<ByteStream> SplitByRows(const TensorView& view, std::span<const std::int64_t> rows) {
  RowCursor cursor(view.bytes(), RowBytes(view.shape, view.dtype));
  std::vector<ByteStream> streams;
  streams.reserve(rows.size());
  for (const std::int64_t count : rows) streams.emplace_back(Segments{cursor.Next(count)});
  return streams;
}

std::vector<ByteStream> StreamPerBuffer(std::span<const std::span<std::byte>> buffers) {
  std::vector<ByteStream> streams;
  streams.reserve(buffers.size());
  for (const std::span<std::byte> buffer : buffers) streams.emplace_back(Segments{buffer});
  return streams;
}

}  // namespace hora
