#include "hora/kernels/codec/encoded_tensor.h"

#include <algorithm>
#include <array>

#include "hora/kernels/codec/codec.h"

namespace hora {
namespace {

// Calls visit(first, count) for each chunk until one returns false, and says whether none did.
template <class Visit>
bool ForEachChunk(std::size_t elements, Visit&& visit) {
  for (std::size_t first = 0; first < elements; first += kChunkElements) {
    if (!visit(first, std::min(kChunkElements, elements - first))) return false;
  }
  return true;
}

}  // namespace

std::size_t EncodedTensorBytes(const Compression& how, std::size_t elements) {
  return elements / kChunkElements * EncodedBytes(how, kChunkElements) +
         EncodedBytes(how, elements % kChunkElements);
}

void EncodeTensor(const Compression& how, std::span<const float> values, std::span<float> lost,
                  std::byte* to) {
  std::array<float, kChunkElements> sent;  // NOLINT(*-member-init): written below
  ForEachChunk(values.size(), [&](std::size_t first, std::size_t count) {
    const std::span<const float> chunk = values.subspan(first, count);
    if (lost.empty()) {
      Encode(how, chunk, to);
    } else {
      const std::span<float> wanted = lost.subspan(first, count);
      Add(chunk, wanted);
      Encode(how, wanted, to);
      Decode(how, to, std::span(sent).first(count));
      StoreResidual(wanted, std::span(sent).first(count), wanted);
    }
    to += EncodedBytes(how, count);
    return true;
  });
}

bool DecodeTensor(const Compression& how, std::span<const std::byte> from,
                  std::span<float> values) {
  if (from.size() != EncodedTensorBytes(how, values.size())) return false;
  return ForEachChunk(values.size(), [&](std::size_t first, std::size_t count) {
    const std::span<const std::byte> chunk = from.first(EncodedBytes(how, count));
    from = from.subspan(chunk.size());
    return Decode(how, chunk.data(), values.subspan(first, count));
  });
}

}  // namespace hora
