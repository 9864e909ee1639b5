// Single-thread codec throughput on 8 MiB of gradients.
// bytes_per_second counts the uncompressed floats once.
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
  explicit Gradient(Codec codec)
      : compression{.codec = codec, .share = codec == Codec::kTopK ? 0.01f : 0} {
    std::mt19937 random(1);
    std::normal_distribution<float> normal;
    for (float& value : values) value = normal(random);
    EncodeTensor(compression, values, {}, encoded.data());
  }

  Compression compression;
  std::vector<float> values = std::vector<float>(kElements);
  std::vector<std::byte> encoded =
      std::vector<std::byte>(EncodedTensorBytes(compression, kElements));
};

void Encoding(benchmark::State& state, Codec codec, bool feedback) {
  Gradient gradient(codec);
  std::vector<float> residual(feedback ? kElements : 0);
  for (auto _ : state)
    EncodeTensor(gradient.compression, gradient.values, residual, gradient.encoded.data());
  state.SetBytesProcessed(state.iterations() * std::int64_t{kElements * sizeof(float)});
}

// Accumulates chunk by chunk, like the owner of a slice, so that the sum stays in the cache.
void DecodingAndAdding(benchmark::State& state, Codec codec) {
  const Gradient gradient(codec);
  const std::size_t step = EncodedBytes(gradient.compression, kChunkElements);
  std::array<float, kChunkElements> decoded{}, sum{};
  for (auto _ : state) {
    for (std::size_t offset = 0; offset < gradient.encoded.size(); offset += step) {
      Decode(gradient.compression, &gradient.encoded[offset], decoded);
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
