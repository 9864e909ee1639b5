// Speed of the codecs on one thread, over the 8 MiB of a network's gradients.
// bytes_per_second counts the floats, once.
#include <benchmark/benchmark.h>

#include <array>
#include <random>
#include <vector>

#include "hora/kernels/codec/codec.h"
#include "hora/kernels/codec/encoded_tensor.h"

namespace hora {
namespace {

constexpr std::size_t kElements = 2u << 20;

struct Gradient {
  explicit Gradient(Codec codec) : how{.codec = codec, .share = codec == Codec::kTopK ? 0.01f : 0} {
    std::mt19937 random(1);
    std::normal_distribution<float> normal;
    for (float& value : values) value = normal(random);
    EncodeTensor(how, values, {}, coded.data());
  }

  Compression how;
  std::vector<float> values = std::vector<float>(kElements);
  std::vector<std::byte> coded = std::vector<std::byte>(EncodedTensorBytes(how, kElements));
};

void Encoding(benchmark::State& state, Codec codec, bool feedback) {
  Gradient gradient(codec);
  std::vector<float> lost(feedback ? kElements : 0);
  for (auto _ : state) EncodeTensor(gradient.how, gradient.values, lost, gradient.coded.data());
  state.SetBytesProcessed(state.iterations() * std::int64_t{kElements * sizeof(float)});
}

// As the owner of a slice adds up what has come: the sum of a chunk stays in the cache.
void DecodingAndAdding(benchmark::State& state, Codec codec) {
  const Gradient gradient(codec);
  const std::size_t step = EncodedBytes(gradient.how, kChunkElements);
  std::array<float, kChunkElements> decoded{}, sum{};
  for (auto _ : state) {
    for (std::size_t at = 0; at < gradient.coded.size(); at += step) {
      Decode(gradient.how, &gradient.coded[at], decoded);
      Add(decoded, sum);
    }
  }
  state.SetBytesProcessed(state.iterations() * std::int64_t{kElements * sizeof(float)});
}

BENCHMARK_CAPTURE(Encoding, int8_with_feedback, Codec::kInt8, true);
BENCHMARK_CAPTURE(Encoding, int4_with_feedback, Codec::kInt4, true);
BENCHMARK_CAPTURE(Encoding, one_bit_with_feedback, Codec::kOneBit, true);
BENCHMARK_CAPTURE(Encoding, topk, Codec::kTopK, false);
BENCHMARK_CAPTURE(DecodingAndAdding, int8, Codec::kInt8);
BENCHMARK_CAPTURE(DecodingAndAdding, int4, Codec::kInt4);
BENCHMARK_CAPTURE(DecodingAndAdding, one_bit, Codec::kOneBit);
BENCHMARK_CAPTURE(DecodingAndAdding, topk, Codec::kTopK);

}  // namespace
}  // namespace hora

BENCHMARK_MAIN();
