// Fuzzes the decoding of compressed gradients, as ranks and parameter servers receive them.
#include <vector>

#include "fuzz_input.h"
#include "hora/kernels/codec/encoded_tensor.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  fuzz::Input input(data, size);
  const Compression compression{.codec = static_cast<Codec>(input.TakeByte() % kCodecCount),
                                .share = static_cast<float>(1 + input.TakeByte()) / 256};
  const std::size_t rest = input.TakeByte();
  std::vector<float> values(input.TakeByte() % 18 * 256u + rest);
  std::vector<std::byte> encoded(input.rest().begin(), input.rest().end());
  encoded.resize(EncodedTensorBytes(compression, values.size()));
  encoded.shrink_to_fit();
  if (!DecodeTensor(compression, encoded, values)) return 0;
  EncodeTensor(compression, values, {}, encoded.data());
  fuzz::Require(DecodeTensor(compression, encoded, values));
  return 0;
}
