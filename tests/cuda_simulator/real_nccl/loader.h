// Loads the real NCCL on a host without a GPU.
#pragma once

namespace cuda_simulator::real_nccl {

// Returns the dlopen handle of the real NCCL. That library links the CUDA runtime statically, so
// the first call overwrites the runtime's functions, in memory, with jumps to their stand-ins. A
// call of a function without a stand-in is a violation. Thread-safe. Aborts on failure.
void* RealLibrary();

}  // namespace cuda_simulator::real_nccl
