// GPU kernels for kernels/codec/quantize.h. The results are bitwise identical to the CPU's.
#include <cuda_runtime_api.h>

#include <cstring>
#include <limits>

#include "hora/cuda/plugin/copy_block.h"
#include "hora/cuda/plugin/device_guard.h"
#include "hora/cuda/plugin/entry_points.h"
#include "hora/cuda/plugin/quantize_lane.h"
#include "hora/kernels/codec/quantize_block.h"
#include "hora/tensor/dtype.h"

namespace hora {
namespace {

template <class Element>
constexpr float kLargest = std::numeric_limits<float>::max();
template <>
constexpr float kLargest<Float16Element> = 65504.0f;
template <>
constexpr float kLargest<BFloat16Element> = 0x1.FEp127f;

constexpr int kLaneSize = static_cast<int>(kElementsPerLane);

// Loops over a lane's elements have a constant trip count, so the elements stay in registers.
template <class Stored>
struct LaneElements {
  Stored at[kLaneSize];
};

template <class Stored>
__device__ LaneElements<Stored> LoadLane(const std::byte* from, std::uint32_t count) {
  LaneElements<Stored> elements{};
  constexpr int kWords = sizeof(elements) / sizeof(Word16);
  if (count == kElementsPerLane && reinterpret_cast<std::uintptr_t>(from) % kVectorBytes == 0) {
    Word16 words[kWords];
    HORA_UNROLL
    for (int i = 0; i < kWords; ++i) words[i] = reinterpret_cast<const Word16*>(from)[i];
    std::memcpy(&elements, words, sizeof(elements));
  } else {
    HORA_UNROLL
    for (int i = 0; i < kLaneSize; ++i) {
      if (i < static_cast<int>(count)) {
        elements.at[i] = LoadElement<Stored>(from + i * sizeof(Stored));
      }
    }
  }
  return elements;
}

template <class Stored>
__device__ void StoreLane(const LaneElements<Stored>& elements, std::byte* to,
                          std::uint32_t count) {
  constexpr int kWords = sizeof(elements) / sizeof(Word16);
  if (count == kElementsPerLane && reinterpret_cast<std::uintptr_t>(to) % kVectorBytes == 0) {
    Word16 words[kWords];
    std::memcpy(words, &elements, sizeof(elements));
    HORA_UNROLL
    for (int i = 0; i < kWords; ++i) reinterpret_cast<Word16*>(to)[i] = words[i];
  } else {
    HORA_UNROLL
    for (int i = 0; i < kLaneSize; ++i) {
      if (i < static_cast<int>(count)) StoreElement(elements.at[i], to + i * sizeof(Stored));
    }
  }
}

// Stores a lane's packed integers in little-endian order. The 2-byte scales between blocks limit
// the alignment, so the widest store is 2 bytes.
template <int bits>
__device__ void StoreIntegers(std::uint64_t integers, std::byte* to, std::uint32_t count) {
  constexpr int kBytes = kLaneSize * bits / 8;
  const bool whole = count == kElementsPerLane;
  if (whole && reinterpret_cast<std::uintptr_t>(to) % 2 == 0) {
    HORA_UNROLL
    for (int i = 0; i < kBytes / 2; ++i) {
      reinterpret_cast<std::uint16_t*>(to)[i] = static_cast<std::uint16_t>(integers >> 16 * i);
    }
  } else {
    const int stored = (static_cast<int>(count) * bits + 7) / 8;
    HORA_UNROLL
    for (int i = 0; i < kBytes; ++i) {
      if (i < stored) to[i] = static_cast<std::byte>(integers >> 8 * i);
    }
  }
}

template <int bits>
__device__ std::uint64_t LoadIntegers(const std::byte* from, std::uint32_t count) {
  constexpr int kBytes = kLaneSize * bits / 8;
  std::uint64_t integers = 0;
  if (count == kElementsPerLane && reinterpret_cast<std::uintptr_t>(from) % 2 == 0) {
    HORA_UNROLL
    for (int i = 0; i < kBytes / 2; ++i) {
      const auto word = reinterpret_cast<const std::uint16_t*>(from)[i];
      integers |= static_cast<std::uint64_t>(word) << 16 * i;
    }
  } else {
    const int stored = (static_cast<int>(count) * bits + 7) / 8;
    HORA_UNROLL
    for (int i = 0; i < kBytes; ++i) {
      if (i < stored) integers |= static_cast<std::uint64_t>(from[i]) << 8 * i;
    }
  }
  return integers;
}

// Lanes past the end must not return early, because the whole warp takes part in the shuffle.
template <class Element, int bits, std::uint32_t block>
__global__ void __launch_bounds__(kThreadsPerBlock)
    QuantizeKernel(const std::byte* from, std::byte* to, std::uint64_t elements) {
  using Lanes = QuantizeLanes<bits, block>;
  using Stored = typename Element::Stored;
  const QuantizeLane lane = Lanes::At(elements, blockIdx.x, threadIdx.x);
  const LaneElements<Stored> stored =
      LoadLane<Stored>(from + lane.first * sizeof(Stored), lane.count);
  float values[kLaneSize];
  std::uint32_t largest = 0;
  HORA_UNROLL
  for (int i = 0; i < kLaneSize; ++i) {
    values[i] = Element::Widen(stored.at[i]);
    largest = max(largest, MagnitudeBits(values[i]));
  }
  HORA_UNROLL
  for (std::uint32_t distance = Lanes::kLanes / 2; distance > 0; distance /= 2) {
    largest = max(largest, __shfl_xor_sync(0xFFFFFFFFu, largest, static_cast<int>(distance)));
  }
  const std::uint16_t scale = ScaleOf(largest, bits);
  if (lane.writes_scale) StoreElement(scale, to + lane.scale);
  std::uint64_t integers = 0;
  HORA_UNROLL
  for (int i = 0; i < kLaneSize; ++i) {
    constexpr std::uint64_t kMask = (1u << bits) - 1;
    const int value = QuantizedValue(values[i], scale, bits);
    integers |= (static_cast<std::uint64_t>(value) & kMask) << bits * i;
  }
  StoreIntegers<bits>(integers, to + lane.payload, lane.count);
}

template <class Element, int bits, std::uint32_t block>
__global__ void __launch_bounds__(kThreadsPerBlock)
    DequantizeKernel(const std::byte* from, std::byte* to, std::uint64_t elements) {
  using Stored = typename Element::Stored;
  const QuantizeLane lane = QuantizeLanes<bits, block>::At(elements, blockIdx.x, threadIdx.x);
  if (lane.count == 0) return;
  const auto scale = LoadElement<std::uint16_t>(from + lane.scale);
  const std::uint64_t integers = LoadIntegers<bits>(from + lane.payload, lane.count);
  LaneElements<Stored> results;
  HORA_UNROLL
  for (int i = 0; i < kLaneSize; ++i) {
    const auto top = static_cast<std::int8_t>(integers >> bits * i << (8 - bits));
    const float value = DequantizedValue(top >> (8 - bits), scale, kLargest<Element>);
    results.at[i] = Element::Narrow(value);
  }
  StoreLane(results, to + lane.first * sizeof(Stored), lane.count);
}

struct Call {
  const void* from;
  void* to;
  std::uint64_t elements;
  hora_cuda_blocks blocks;
  void* stream;
};

template <class Element, int bits, std::uint32_t block>
cudaError_t Launch(Call call, bool dequantize) {
  const std::uint64_t grid = QuantizeLanes<bits, block>::Blocks(call.elements);
  if (grid == 0) return cudaSuccess;
  if (grid > 0x7FFFFFFF) return cudaErrorInvalidValue;  // impossibly large
  const void* const kernel =
      dequantize ? reinterpret_cast<const void*>(&DequantizeKernel<Element, bits, block>)
                 : reinterpret_cast<const void*>(&QuantizeKernel<Element, bits, block>);
  void* arguments[] = {&call.from, &call.to, &call.elements};
  return cudaLaunchKernel(kernel, dim3(static_cast<unsigned>(grid)), dim3(kThreadsPerBlock),
                          arguments, 0, static_cast<cudaStream_t>(call.stream));
}

template <int bits, std::uint32_t block>
cudaError_t LaunchOf(const Call& call, bool dequantize) {
  switch (static_cast<DType>(call.blocks.dtype)) {
    case DType::kFloat16:
      return Launch<Float16Element, bits, block>(call, dequantize);
    case DType::kBFloat16:
      return Launch<BFloat16Element, bits, block>(call, dequantize);
    case DType::kFloat32:
      return Launch<Float32Element, bits, block>(call, dequantize);
    default:
      return cudaErrorNotSupported;
  }
}

int Run(const Call& call, bool dequantize, const char* what, hora_cuda_error* error) {
  const ContextGuard guard = ContextGuard::OfStream(call.stream);
  if (call.blocks.bits == 8 && call.blocks.block == 256) {
    return ReportCudaError(LaunchOf<8, 256>(call, dequantize), what, error);
  }
  if (call.blocks.bits == 4 && call.blocks.block == 64) {
    return ReportCudaError(LaunchOf<4, 64>(call, dequantize), what, error);
  }
  return ReportInvalidArgument("quantize: blocks must have 256 elements of 8 bits, or 64 of 4 bits",
                               error);
}

}  // namespace

int Quantize(const void* from, void* to, std::uint64_t elements, const hora_cuda_blocks* blocks,
             void* stream, hora_cuda_error* error) {
  return Run({from, to, elements, *blocks, stream}, false, "quantize", error);
}

int Dequantize(const void* from, void* to, std::uint64_t elements, const hora_cuda_blocks* blocks,
               void* stream, hora_cuda_error* error) {
  return Run({from, to, elements, *blocks, stream}, true, "dequantize", error);
}

}  // namespace hora
