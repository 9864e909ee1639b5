// The memory of the real NCCL. It is host memory, which ranks share through file descriptors.
#include <cuda.h>
#include <cuda_runtime_api.h>
#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <mutex>

#include "cuda_simulator/real_nccl/stand_ins.h"

namespace cuda_simulator::real_nccl {
namespace {

constexpr std::size_t kGranularity = 2 << 20;
constexpr std::size_t kMaxClearedBytes = 64 << 10;

// --- The runtime's allocations ---

int Allocate(void** address, std::size_t bytes) {
  *address = std::calloc(bytes + 1, 1);
  return 0;
}

// A communicator of one rank copies the program's tensors, which the simulated NCCL does instead.
int Copy(void* to, const void* from, std::size_t bytes) {
  cudaPointerAttributes in_simulator{};
  cudaPointerGetAttributes(&in_simulator, to);
  if (in_simulator.type != cudaMemoryTypeDevice) std::memcpy(to, from, bytes);
  return 0;
}

// Only kernels would use the large buffers, so their pages are zero and need not be touched.
int Fill(void* to, int value, std::size_t bytes) {
  if (value != 0 || bytes <= kMaxClearedBytes) std::memset(to, value, bytes);
  return 0;
}

// --- The driver's virtual memory management ---

// The object behind a CUmemGenericAllocationHandle. Each handle and mapping holds a reference.
struct Block {
  int file;
  CUmemAllocationProp properties;
  std::atomic<int> references = 1;
};

struct Mapping {
  char* begin = nullptr;
  std::size_t bytes = 0;
  Block* block = nullptr;
};

std::mutex mappings_mutex;
auto& mappings = *new std::map<char*, Mapping>();  // by end address; never destroyed

Mapping MappingAt(char* address) {
  const std::lock_guard lock(mappings_mutex);
  const auto found = mappings.upper_bound(address);
  return found != mappings.end() && found->second.begin <= address ? found->second : Mapping{};
}

int Create(Block** block, std::size_t bytes, const CUmemAllocationProp* properties) {
  *block = new Block{memfd_create("gpu", MFD_CLOEXEC), *properties};
  return ftruncate((*block)->file, bytes) == 0 ? CUDA_SUCCESS : CUDA_ERROR_OUT_OF_MEMORY;
}

int Retain(Block** block, char* address) {
  *block = MappingAt(address).block;
  if (*block == nullptr) return CUDA_ERROR_INVALID_VALUE;
  ++(*block)->references;
  return 0;
}

int Release(Block* block) {
  if (--block->references != 0) return 0;
  close(block->file);
  delete block;
  return 0;
}

int Reserve(std::uintptr_t* address, std::size_t bytes) {
  void* const range = mmap(nullptr, bytes + kGranularity, PROT_NONE,
                           MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (range == MAP_FAILED) return CUDA_ERROR_OUT_OF_MEMORY;
  *address = (reinterpret_cast<std::uintptr_t>(range) / kGranularity + 1) * kGranularity;
  return 0;
}

int Map(char* address, std::size_t bytes, std::size_t offset, Block* block) {
  void* const range =
      mmap(address, bytes, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, block->file, offset);
  if (range == MAP_FAILED) return CUDA_ERROR_OUT_OF_MEMORY;
  ++block->references;
  const std::lock_guard lock(mappings_mutex);
  mappings[address + bytes] = {address, bytes, block};
  return 0;
}

int Unmap(char* address, std::size_t bytes) {
  const std::lock_guard lock(mappings_mutex);
  const auto removed = mappings.extract(address + bytes);
  if (removed.empty()) return CUDA_ERROR_INVALID_VALUE;
  mmap(address, bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
  return Release(removed.mapped().block);
}

int GetAddressRange(char** begin, std::size_t* bytes, char* address) {
  const Mapping mapping = MappingAt(address);
  if (mapping.block == nullptr) return CUDA_ERROR_NOT_FOUND;
  if (begin != nullptr) *begin = mapping.begin;
  if (bytes != nullptr) *bytes = mapping.bytes;
  return 0;
}

}  // namespace

void AddMemoryStandIns(StandIns& table) {
  for (const char* name : {"cudaMalloc", "cudaHostAlloc", "cudaMallocFromPoolAsync"}) {
    table[name] = AddressOf(Allocate);
  }
  for (const char* name : {"cudaFree", "cudaFreeAsync", "cudaFreeHost", "cudaMemPoolDestroy",
                           "cudaMemPoolSetAttribute", "cudaHostRegister", "cudaHostUnregister",
                           "cudaIpcGetMemHandle", "cuMemSetAccess", "cuPointerSetAttribute"}) {
    table[name] = AddressOf(Succeed);
  }
  table["cudaMemPoolCreate"] = AddressOf(CreateHandle);
  table["cudaMemcpy"] = table["cudaMemcpyAsync"] = AddressOf(Copy);
  table["cudaMemset"] = table["cudaMemsetAsync"] = AddressOf(Fill);
  table["cudaHostGetDevicePointer"] = AddressOf([](void** on_device, void* on_host) {
    *on_device = on_host;
    return 0;
  });

  table["cuMemCreate"] = AddressOf(Create);
  table["cuMemRetainAllocationHandle"] = AddressOf(Retain);
  table["cuMemRelease"] = AddressOf(Release);
  table["cuMemAddressReserve"] = AddressOf(Reserve);
  table["cuMemAddressFree"] = AddressOf(munmap);
  table["cuMemMap"] = AddressOf(Map);
  table["cuMemUnmap"] = AddressOf(Unmap);
  table["cuMemGetAddressRange"] = AddressOf(GetAddressRange);
  table["cuMemGetAllocationGranularity"] = AddressOf([](std::size_t* bytes) {
    *bytes = kGranularity;
    return 0;
  });
  table["cuMemExportToShareableHandle"] = AddressOf([](int* file, Block* block) {
    *file = dup(block->file);
    return 0;
  });
  table["cuMemImportFromShareableHandle"] = AddressOf([](Block** block, std::intptr_t file) {
    *block = new Block{dup(static_cast<int>(file)), {}};
    return 0;
  });
  table["cuMemGetAllocationPropertiesFromHandle"] =
      AddressOf([](CUmemAllocationProp* properties, Block* block) {
        *properties = block->properties;
        return 0;
      });
}

}  // namespace cuda_simulator::real_nccl
