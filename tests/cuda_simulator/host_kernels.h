// Included before hora's .cu files, so that the host compiler can build them. A launch runs the
// kernel's own code on the CPU, one thread at a time.
#pragma once

#include <cuda_runtime_api.h>

#include <tuple>
#include <utility>

#include "cuda_simulator/report.h"
#include "cuda_simulator/simulator.h"
#include "hora/cuda/plugin/fill_block.h"

#undef __global__
#undef __grid_constant__
#undef __launch_bounds__
#define __global__
#define __grid_constant__
#define __launch_bounds__(threads)

inline thread_local dim3 blockIdx, threadIdx;

namespace cuda_simulator {

// Each overload returns the accesses of a kernel, and redirects its pointers to the backing memory.

template <int capacity>
std::vector<Access> Redirect(hora::CopyTable<capacity>& table, std::size_t element_bytes = 1) {
  std::vector<Access> accesses;
  for (std::uint32_t i = 0; i < table.segments; ++i) {
    accesses.push_back({table.from[i], table.elements[i] * element_bytes, false});
    accesses.push_back({table.to[i], table.elements[i] * element_bytes, true});
    table.from[i] = Backing(table.from[i]);
    table.to[i] = Backing(table.to[i]);
  }
  return accesses;
}

template <int capacity, class Transform>
std::vector<Access> Redirect(hora::CopyTable<capacity>& table, Transform&) {
  return Redirect(table, sizeof(typename Transform::Stored));
}

inline std::vector<Access> Redirect(std::byte*& to, std::uint64_t bytes, hora::FillPattern&) {
  return {{std::exchange(to, Backing(to)), bytes, true}};
}

// Enqueues `run_thread` for every thread of the grid.
inline cudaError_t LaunchGrid(dim3 grid, dim3 block, cudaStream_t handle,
                              const std::vector<Access>& accesses,
                              std::function<void()> run_thread) {
  return Simulator::Call("cudaLaunchKernel", [&](Simulator& simulator) {
    if (simulator.sticky_error != cudaSuccess) throw CudaError{simulator.sticky_error};
    Stream& stream = simulator.StreamOf(handle);
    if (stream.device != simulator.UseCurrentDevice()) {
      throw CudaError{cudaErrorInvalidResourceHandle};
    }
    std::size_t bytes = 0;
    for (const Access& access : accesses) bytes += access.bytes;
    simulator.Submit(stream, "a kernel of hora", accesses, [=] {
      if (IsSkipped(bytes)) return true;
      for (blockIdx.x = 0; blockIdx.x < grid.x; ++blockIdx.x) {
        for (threadIdx.x = 0; threadIdx.x < block.x; ++threadIdx.x) run_thread();
      }
      return true;
    });
  });
}

}  // namespace cuda_simulator

template <class... Parameters>
cudaError_t cudaFuncGetAttributes(cudaFuncAttributes* attributes, void (*kernel)(Parameters...)) {
  return cudaFuncGetAttributes(attributes, reinterpret_cast<const void*>(kernel));
}

template <class... Parameters>
cudaError_t cudaLaunchKernel(void (*kernel)(Parameters...), dim3 grid, dim3 block, void** arguments,
                             std::size_t, cudaStream_t stream) {
  std::tuple<Parameters...> values = [&]<std::size_t... i>(std::index_sequence<i...>) {
    return std::tuple<Parameters...>(*static_cast<Parameters*>(arguments[i])...);
  }
  (std::index_sequence_for<Parameters...>());
  const auto accesses =
      std::apply([](auto&... value) { return cuda_simulator::Redirect(value...); }, values);
  return cuda_simulator::LaunchGrid(grid, block, stream, accesses,
                                    [kernel, values] { std::apply(kernel, values); });
}
