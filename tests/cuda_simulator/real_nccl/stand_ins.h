// The functions that the real NCCL calls instead of those of the CUDA runtime and driver.
#pragma once

#include <map>
#include <string>

namespace cuda_simulator::real_nccl {

// Functions by their name in CUDA. A stand-in omits the trailing parameters that it does not use,
// which the calling convention of x86-64 allows, and returns 0 on success. All are thread-safe.
using StandIns = std::map<std::string, void*>;

// Returns the address of a function, or of a lambda without captures.
template <class Function>
void* AddressOf(Function function) {
  return reinterpret_cast<void*>(+function);
}

void AddDeviceStandIns(StandIns& table);
void AddStreamStandIns(StandIns& table);
void AddMemoryStandIns(StandIns& table);

inline int Succeed() { return 0; }

// Returns a unique handle for an object without state.
inline int CreateHandle(void** handle) {
  *handle = new char;
  return 0;
}

}  // namespace cuda_simulator::real_nccl
