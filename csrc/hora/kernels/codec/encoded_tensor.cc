#include "hora/kernels/codec/encoded_tensor.h"

#include <algorithm>
#include <array>

#include "hora/kernels/codec/codec.h"

namespace hora {
namespace {

// Calls visit(first, count) for each chunk. Stops and returns false if a call returns false.
template <class Visit>
bool ForEachChunk(std::size_t elements, Visit&& visit) {
  for (std::size_t first = 0; first < elements; first += kChunkElements) {
    if (!visit(first, std::min(kChunkElements, elements - first))) return false;
  }
  return true;
}

}  // namespace

std::size_t EncodedTensorBytes(const Compression& compression, std::size_t elements) {
  return elements / kChunkElements * EncodedBytes(compression, kChunkElements) +
         EncodedBytes(compression, elements % kChunkElements);
}

void EncodeTensor(const Compression& compression, std::span<const float> values,
                  std::span<float> residual, std::byte* to) {
  std::array<float, kChunkElements> sent;  // NOLINT(*-member-init): written below
  ForEachChunk(values.size(), [&](std::size_t first, std::size_t count) {
    const std::span<const float> chunk = values.subspan(first, count);
    if (residual.empty()) {
      Encode(compression, chunk, to);
    } else {
      const std::span<float> wanted = residual.subspan(first, count);
      Add(chunk, wanted);
      Encode(compression, wanted, to);
      Decode(compression, to, std::span(sent).first(count));
      StoreResidual(wanted, std::span(sent).first(count), wanted);
    }
    to += EncodedBytes(compression, count);
    return true;
  });
}

bool DecodeTensor(const Compression& compression, std::span<const std::byte> from,
                  std::span<float> values) {
  if (from.size() != EncodedTensorBytes(compression, values.size())) return false;
  return ForEachChunk(values.size(), [&](std::size_t first, std::size_t count) {
    const std::span<const std::byte> chunk = from.first(EncodedBytes(compression, count));
    from = from.subspan(chunk.size());
    return Decode(compression, chunk.data(), values.subspan(first, count));
  });
}

}  // namespace hora
