#include "hora/kernels/codec/encoded_tensor.h"

#include <algorithm>
#include <array>

#include "hora/kernels/codec/codec.h"

namespace hora {

std::size_t EncodedTensorBytes(const Compression& compression, std::size_t elements) {
  return elements / kChunkElements * EncodedBytes(compression, kChunkElements) +
         EncodedBytes(compression, elements % kChunkElements);
}

void EncodeTensor(const Compression& compression, std::span<const float> values,
                  std::span<float> residual, std::byte* to) {
  std::array<float, kChunkElements> sent;  // NOLINT(*-member-init): written below
  for (std::size_t first = 0; first < values.size(); first += kChunkElements) {
    const std::size_t count = std::min(kChunkElements, values.size() - first);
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
  }
}

bool DecodeTensor(const Compression& compression, std::span<const std::byte> from,
                  std::span<float> values) {
  if (from.size() != EncodedTensorBytes(compression, values.size())) return false;
  for (std::size_t first = 0; first < values.size(); first += kChunkElements) {
    const std::size_t count = std::min(kChunkElements, values.size() - first);
    if (!Decode(compression, from.data(), values.subspan(first, count))) return false;
    from = from.subspan(EncodedBytes(compression, count));
  }
  return true;
}

}  // namespace hora
