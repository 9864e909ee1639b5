// Batched copy kernels. Each launch passes its table of segments as a kernel argument.
#include <cuda_runtime_api.h>

#include <algorithm>
#include <span>

#include "hora/cuda/plugin/copy_block.h"
#include "hora/cuda/plugin/device_guard.h"
#include "hora/cuda/plugin/entry_points.h"
#include "hora/tensor/dtype.h"

namespace hora {
namespace {

template <int capacity>
__global__ void __launch_bounds__(kThreadsPerBlock)
    CopyKernel(const __grid_constant__ CopyTable<capacity> table) {
  CopyPart(PartOf<ByteSplit>(table, blockIdx.x, threadIdx.x));
}

template <class Operation, int capacity>
__global__ void __launch_bounds__(kThreadsPerBlock)
    TransformKernel(const __grid_constant__ CopyTable<capacity> table,
                    const __grid_constant__ Operation operation) {
  TransformPart(operation, PartOf<ElementSplit<Operation>>(table, blockIdx.x, threadIdx.x));
}

struct Batch {
  std::span<const hora_cuda_segment> segments;
  std::uint64_t units;  // kernel-level units (bytes or components) per element
  cudaStream_t stream;
};

// Launches `kernel` once per full table. `arguments` are the kernel arguments after the table.
template <class Split, int capacity, class Kernel, class... Arguments>
cudaError_t Launch(const Batch& batch, Kernel* kernel, const Arguments*... arguments) {
  CopyTable<capacity> table;
  const auto flush = [&] {
    if (table.segments == 0) return cudaSuccess;
    void* all[] = {&table, const_cast<Arguments*>(arguments)...};
    const cudaError_t code =
        cudaLaunchKernel(kernel, dim3(table.blocks), dim3(kThreadsPerBlock), all, 0, batch.stream);
    table.segments = 0;
    table.blocks = 0;
    return code;
  };
  for (const hora_cuda_segment& segment : batch.segments) {
    const std::uint64_t count = segment.elements * batch.units;
    if (count == 0) continue;
    const auto* const from = static_cast<const std::byte*>(segment.from);
    auto* const to = static_cast<std::byte*>(segment.to);
    const std::uint64_t blocks = BlocksOf(Split::Of(from, to, count), Split::kPerBlock);
    if (table.Add(from, to, count, blocks)) continue;
    if (const cudaError_t code = flush(); code != cudaSuccess) return code;
    if (!table.Add(from, to, count, blocks)) return cudaErrorInvalidValue;  // impossibly large
  }
  return flush();
}

cudaError_t CopyBytes(const Batch& batch) {
  if (batch.segments.size() <= kSmallTableCapacity) {
    return Launch<ByteSplit, kSmallTableCapacity>(batch, &CopyKernel<kSmallTableCapacity>);
  }
  return Launch<ByteSplit, kLargeTableCapacity>(batch, &CopyKernel<kLargeTableCapacity>);
}

template <class Operation, int capacity = kLargeTableCapacity>
cudaError_t Transform(const Batch& batch, const hora_cuda_element& element) {
  const Operation operation(element.scale, element.divisor);
  return Launch<ElementSplit<Operation>, capacity>(batch, &TransformKernel<Operation, capacity>,
                                                   &operation);
}

// --- Kernel selection ----------------------------------------------------------------------------

template <class From>
cudaError_t CastFrom(const Batch& batch, const hora_cuda_element& element) {
  const auto to = [&]<class To>(To) -> cudaError_t {
    if constexpr (std::is_same_v<From, To>) {
      // Every average of gradients runs this kernel. The others are too rare to compile twice.
      if (batch.segments.size() <= kSmallTableCapacity) {
        return Transform<ScaleElement<From>, kSmallTableCapacity>(batch, element);
      }
      return Transform<ScaleElement<From>>(batch, element);
    } else {
      return Transform<CastElement<From, To>>(batch, element);
    }
  };
  switch (static_cast<DType>(element.to)) {
    case DType::kFloat16:
      return to(Float16Element{});
    case DType::kBFloat16:
      return to(BFloat16Element{});
    case DType::kFloat32:
      return to(Float32Element{});
    case DType::kFloat64:
      return to(Float64Element{});
    default:
      return cudaErrorNotSupported;
  }
}

// Scales integers, complex numbers and 8-bit floats, without a cast.
cudaError_t Scale(const Batch& batch, const hora_cuda_element& element) {
  switch (static_cast<DType>(element.from)) {
    case DType::kUInt8:
      return Transform<ScaleInteger<std::uint8_t>>(batch, element);
    case DType::kInt8:
      return Transform<ScaleInteger<std::int8_t>>(batch, element);
    case DType::kUInt16:
      return Transform<ScaleInteger<std::uint16_t>>(batch, element);
    case DType::kInt16:
      return Transform<ScaleInteger<std::int16_t>>(batch, element);
    case DType::kUInt32:
      return Transform<ScaleInteger<std::uint32_t>>(batch, element);
    case DType::kInt32:
      return Transform<ScaleInteger<std::int32_t>>(batch, element);
    case DType::kUInt64:
      return Transform<ScaleInteger<std::uint64_t>>(batch, element);
    case DType::kInt64:
      return Transform<ScaleInteger<std::int64_t>>(batch, element);
    case DType::kComplex64:
      return Transform<ScaleElement<Float32Element>>({batch.segments, 2, batch.stream}, element);
    case DType::kComplex128:
      return Transform<ScaleElement<Float64Element>>({batch.segments, 2, batch.stream}, element);
    case DType::kFloat8E4M3FN:
      return Transform<ScaleElement<Float8Element<kE4M3FN>>>(batch, element);
    case DType::kFloat8E4M3FNUZ:
      return Transform<ScaleElement<Float8Element<kE4M3FNUZ>>>(batch, element);
    case DType::kFloat8E5M2:
      return Transform<ScaleElement<Float8Element<kE5M2>>>(batch, element);
    case DType::kFloat8E5M2FNUZ:
      return Transform<ScaleElement<Float8Element<kE5M2FNUZ>>>(batch, element);
    default:
      return cudaErrorNotSupported;
  }
}

cudaError_t Convert(const Batch& batch, const hora_cuda_element& element) {
  switch (static_cast<DType>(element.from)) {
    case DType::kFloat16:
      return CastFrom<Float16Element>(batch, element);
    case DType::kBFloat16:
      return CastFrom<BFloat16Element>(batch, element);
    case DType::kFloat32:
      return CastFrom<Float32Element>(batch, element);
    case DType::kFloat64:
      return CastFrom<Float64Element>(batch, element);
    default:
      return element.from == element.to ? Scale(batch, element) : cudaErrorNotSupported;
  }
}

// Duplicates SizeOf, because the plugin does not link against hora's core.
std::uint64_t BytesOf(DType dtype) {
  switch (dtype) {
    case DType::kUInt16:
    case DType::kInt16:
    case DType::kFloat16:
    case DType::kBFloat16:
      return 2;
    case DType::kUInt32:
    case DType::kInt32:
    case DType::kFloat32:
    case DType::kComplex32:
      return 4;
    case DType::kUInt64:
    case DType::kInt64:
    case DType::kFloat64:
    case DType::kComplex64:
      return 8;
    case DType::kComplex128:
      return 16;
    default:
      return 1;
  }
}

}  // namespace

int CopyMany(const hora_cuda_segment* segments, std::size_t count, const hora_cuda_element* element,
             void* stream, hora_cuda_error* error) {
  if (std::max(element->from, element->to) >= kDTypeCount || element->divisor < 1) {
    return ReportInvalidArgument("batched copy: invalid dtype, or a divisor below 1", error);
  }
  const ContextGuard guard = ContextGuard::OfStream(stream);
  Batch batch{{segments, count}, 1, static_cast<cudaStream_t>(stream)};
  const auto from = static_cast<DType>(element->from);
  const bool scaled = element->scale != 1.0 || element->divisor != 1;
  if (element->from == element->to && (!scaled || from == DType::kBool)) {
    batch.units = BytesOf(from);
    return ReportCudaError(CopyBytes(batch), "batched copy", error);
  }
  return ReportCudaError(Convert(batch, *element), "batched copy with a cast or a scale", error);
}

}  // namespace hora
