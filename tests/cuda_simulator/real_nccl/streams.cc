// The streams that the real NCCL sees. They run no kernels, so they are always idle.
#include <cuda_runtime_api.h>

#include "cuda_simulator/real_nccl/stand_ins.h"

namespace cuda_simulator::real_nccl {
namespace {

int GetCaptureStatus(cudaStream_t, cudaStreamCaptureStatus* status) {
  *status = cudaStreamCaptureStatusNone;
  return 0;
}

}  // namespace

void AddStreamStandIns(StandIns& table) {
  for (const char* name : {"cudaEventCreate", "cudaEventCreateWithFlags",
                           "cudaStreamCreateWithFlags", "cudaGetFuncBySymbol"}) {
    table[name] = AddressOf(CreateHandle);
  }
  for (const char* name :
       {"cudaEventDestroy", "cudaEventQuery", "cudaEventRecord", "cudaEventSynchronize",
        "cudaStreamDestroy", "cudaStreamSynchronize", "cudaStreamWaitEvent",
        "cudaDeviceSynchronize", "cudaFuncSetAttribute", "cudaThreadExchangeStreamCaptureMode",
        "cuLaunchKernel", "cuLaunchKernelEx"}) {
    table[name] = AddressOf(Succeed);
  }
  table["cudaStreamGetCaptureInfo"] = table["cudaStreamIsCapturing"] = AddressOf(GetCaptureStatus);
  table["cudaStreamGetId"] = AddressOf([](cudaStream_t stream, unsigned long long* id) {
    *id = reinterpret_cast<unsigned long long>(stream);
    return 0;
  });
  table["cudaFuncGetAttributes"] = AddressOf([](cudaFuncAttributes* attributes) {
    attributes->sharedSizeBytes = attributes->localSizeBytes = 0;
    return 0;
  });
  table["cudaLaunchHostFunc"] = AddressOf([](cudaStream_t, cudaHostFn_t function, void* argument) {
    function(argument);
    return 0;
  });
}

}  // namespace cuda_simulator::real_nccl
