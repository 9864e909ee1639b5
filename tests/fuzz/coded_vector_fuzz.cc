// What codecs make of gradients, as other ranks and parameter servers get it.
#include <vector>

#include "fuzz_input.h"
#include "hora/kernels/codec/encoded_tensor.h"

int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  fuzz::Input input(data, size);
  const Compression how{.codec = static_cast<Codec>(input.TakeByte() % kCodecCount),
                        .share = static_cast<float>(1 + input.TakeByte()) / 256};
  const std::size_t rest = input.TakeByte();
  std::vector<float> values(input.TakeByte() % 18 * 256u + rest);
  std::vector<std::byte> coded(input.rest().begin(), input.rest().end());
  coded.resize(CodedVectorBytes(how, values.size()));
  coded.shrink_to_fit();
  if (!DecodeVector(how, coded, values)) return 0;
  EncodeVector(how, values, {}, coded.data());
  fuzz::Require(DecodeVector(how, coded, values));
  return 0;
}
