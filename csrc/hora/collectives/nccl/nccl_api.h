// The subset of NCCL's C API that hora calls (NCCL User Guide, "NCCL API"). It is declared here so
// that the core builds without NCCL's header and loads the library at run time. The declarations
// must match NCCL's ABI: do not reorder them.
#pragma once

#include <cstddef>
#include <cstdint>

namespace hora::nccl {

using Comm = struct CommOpaque*;

struct UniqueId {
  char internal[128];
};

enum class Result : int {
  kSuccess = 0,
  kUnhandledCudaError = 1,
  kSystemError = 2,
  kInternalError = 3,
  kInvalidArgument = 4,
  kInvalidUsage = 5,
  kRemoteError = 6,
  kInProgress = 7,
};

enum class DataType : int {
  kInt8 = 0,
  kUint8 = 1,
  kInt32 = 2,
  kUint32 = 3,
  kInt64 = 4,
  kUint64 = 5,
  kFloat16 = 6,
  kFloat32 = 7,
  kFloat64 = 8,
  kBfloat16 = 9,
  kFloat8e4m3 = 10,  // since NCCL 2.24
  kFloat8e5m2 = 11,
};

enum class RedOp : int { kSum = 0, kProd = 1, kMax = 2, kMin = 3, kAvg = 4 };

// ncclConfig_t as of NCCL 2.18. Later versions add members (`trafficClass` in 2.26). They check
// `size` and `version` and treat missing members as undefined.
struct Config {
  std::size_t size;
  unsigned int magic;
  unsigned int version;
  int blocking;
  int cga_cluster_size;
  int min_ctas;
  int max_ctas;
  const char* net_name;
  int split_share;
};
inline constexpr unsigned int kConfigMagic = 0xcafebeef;
inline constexpr int kUndefined = INT32_MIN;
inline constexpr int kConfigVersion = 21800;

// cudaStream_t is passed as void*.
struct Api {
  Result (*get_version)(int* version) = nullptr;
  Result (*get_unique_id)(UniqueId* id) = nullptr;
  Result (*init_rank_config)(Comm* comm, int ranks, UniqueId id, int rank,
                             Config* config) = nullptr;
  Result (*finalize)(Comm comm) = nullptr;
  Result (*destroy)(Comm comm) = nullptr;
  Result (*abort)(Comm comm) = nullptr;
  Result (*get_async_error)(Comm comm, Result* error) = nullptr;
  const char* (*get_error_string)(Result result) = nullptr;
  const char* (*get_last_error)(Comm comm) = nullptr;
  Result (*group_start)() = nullptr;
  Result (*group_end)() = nullptr;

  Result (*all_reduce)(const void* from, void* to, std::size_t count, DataType type, RedOp op,
                       Comm comm, void* stream) = nullptr;
  Result (*reduce)(const void* from, void* to, std::size_t count, DataType type, RedOp op, int root,
                   Comm comm, void* stream) = nullptr;
  Result (*reduce_scatter)(const void* from, void* to, std::size_t count, DataType type, RedOp op,
                           Comm comm, void* stream) = nullptr;
  Result (*all_gather)(const void* from, void* to, std::size_t count, DataType type, Comm comm,
                       void* stream) = nullptr;
  Result (*broadcast)(const void* from, void* to, std::size_t count, DataType type, int root,
                      Comm comm, void* stream) = nullptr;
  Result (*send)(const void* from, std::size_t count, DataType type, int peer, Comm comm,
                 void* stream) = nullptr;
  Result (*recv)(void* to, std::size_t count, DataType type, int peer, Comm comm,
                 void* stream) = nullptr;

  // Null in NCCL versions older than the one noted.
  Result (*mem_alloc)(void** memory, std::size_t bytes) = nullptr;  // 2.19
  Result (*mem_free)(void* memory) = nullptr;                       // 2.19
  Result (*register_buffer)(Comm comm, void* buffer, std::size_t bytes, void** handle) = nullptr;
  Result (*deregister_buffer)(Comm comm, void* handle) = nullptr;  // 2.19
};

}  // namespace hora::nccl
