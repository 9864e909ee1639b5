// Replaces hora's quantization kernels, whose threads exchange values and so cannot run one at a
// time. The engine does not call them.
#include "cuda_simulator/report.h"
#include "hora/cuda/plugin/entry_points.h"

namespace hora {

int Quantize(const void*, void*, std::uint64_t, const hora_cuda_blocks*, void*,
             hora_cuda_error* error) {
  cuda_simulator::ReportViolation("unimplemented", "hora's quantization kernels");
  return ReportInvalidArgument("the simulator does not implement quantization", error);
}

int Dequantize(const void* from, void* to, std::uint64_t elements, const hora_cuda_blocks* blocks,
               void* stream, hora_cuda_error* error) {
  return Quantize(from, to, elements, blocks, stream, error);
}

}  // namespace hora
