// Fuzzes UnpackBytes with bytes from an authenticated peer, and PackBytes with any tensor.
#include <algorithm>
#include <optional>
#include <vector>

#include "fuzz_input.h"
#include "hora/kernels/cpu_features.h"
#include "hora/kernels/packing/packing.h"

namespace {

using Bytes = std::vector<std::byte>;

std::optional<Bytes> Unpack(std::span<const std::byte> packed, std::size_t size) {
  Bytes bytes(size);
  hora::ByteStream stream({std::span(bytes).first(size / 3), std::span(bytes).subspan(size / 3)});
  return hora::UnpackBytes(packed, stream) ? std::optional(bytes) : std::nullopt;
}

// Returns the packed form, which must unpack to `bytes`.
std::optional<Bytes> Pack(Bytes bytes) {
  Bytes packed(bytes.size());
  hora::ByteStream stream({std::span(bytes)});
  const std::optional<std::size_t> size = hora::PackBytes(stream, packed, hora::Packing::kAll);
  if (!size) return std::nullopt;
  packed.resize(*size);
  hora::fuzz::Require(Unpack(packed, bytes.size()) == bytes);
  return packed;
}

}  // namespace

// The input is [unpacked size 2] [bytes].
int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace hora;
  if (size < 2) return 0;
  const auto bytes = fuzz::Input(data, size).rest().subspan(2);
  const auto results_at = [&](CpuLevel level) {
    SetCpuLevel(level);
    const std::optional<Bytes> unpacked = Unpack(bytes, data[0] + std::size_t{256} * data[1]);
    return std::vector{unpacked, Pack(unpacked.value_or(Bytes(bytes.begin(), bytes.end())))};
  };
  fuzz::Require(results_at(CpuLevel::kScalar) == results_at(DetectedCpuLevel()));
  return 0;
}
