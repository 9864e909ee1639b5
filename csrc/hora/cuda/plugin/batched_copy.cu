// Batched copy kernels. Each launch passes its table of segments as a kernel argument.
#include <cuda_runtime_api.h>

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
  std::uint64_t units;  // the kernel's units per element: its bytes in a plain copy, otherwise 1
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

template <class Element>
cudaError_t Scale(const Batch& batch, const hora_cuda_element& element) {
  using Operation = ScaleElement<Element>;
  using Split = ElementSplit<Operation>;
  const Operation operation(element.scale, element.divisor);
  // Every average of gradients runs this kernel. 8-bit floats are too rare to compile twice.
  if constexpr (sizeof(typename Element::Stored) > 1) {
    if (batch.segments.size() <= kSmallTableCapacity) {
      return Launch<Split, kSmallTableCapacity>(
          batch, &TransformKernel<Operation, kSmallTableCapacity>, &operation);
    }
  }
  return Launch<Split, kLargeTableCapacity>(batch, &TransformKernel<Operation, kLargeTableCapacity>,
                                            &operation);
}

cudaError_t ScaleByType(const Batch& batch, const hora_cuda_element& element) {
  switch (static_cast<DType>(element.dtype)) {
    case DType::kFloat16:
      return Scale<Float16Element>(batch, element);
    case DType::kBFloat16:
      return Scale<BFloat16Element>(batch, element);
    case DType::kFloat32:
      return Scale<Float32Element>(batch, element);
    case DType::kFloat64:
      return Scale<Float64Element>(batch, element);
    case DType::kFloat8E4M3FN:
      return Scale<Float8Element<kE4M3FN>>(batch, element);
    case DType::kFloat8E5M2:
      return Scale<Float8Element<kE5M2>>(batch, element);
    default:
      return cudaErrorNotSupported;
  }
}

}  // namespace

int CopyMany(const hora_cuda_segment* segments, std::size_t count, const hora_cuda_element* element,
             void* stream, hora_cuda_error* error) {
  if (element->divisor < 1) return ReportInvalidArgument("batched copy: a divisor below 1", error);
  const ContextGuard guard = ContextGuard::OfStream(stream);
  Batch batch{{segments, count}, 1, static_cast<cudaStream_t>(stream)};
  if (element->scale != 1.0 || element->divisor != 1) {
    return ReportCudaError(ScaleByType(batch, *element), "batched copy with a scale", error);
  }
  batch.units = element->bytes;
  return ReportCudaError(CopyBytes(batch), "batched copy", error);
}

}  // namespace hora
