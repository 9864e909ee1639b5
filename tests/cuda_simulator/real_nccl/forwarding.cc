// The functions of NCCL that hora calls. Each calls the real NCCL, which blocks and fails as on a
// host with GPUs, and the simulated NCCL, which moves the data.
#include <dlfcn.h>
#include <nccl.h>

#include <cstdio>
#include <functional>
#include <string_view>

#include "cuda_simulator/real_nccl/loader.h"

namespace cuda_simulator::real_nccl {
namespace {

// Never freed, because an abort may overlap with another call.
struct Communicators {
  ncclComm_t real = nullptr;
  ncclComm_t simulated = nullptr;
};

Communicators& PairOf(ncclComm_t comm) { return *reinterpret_cast<Communicators*>(comm); }

void* SimulatedLibrary() {
  static void* const library = dlopen("libnccl.so.2", RTLD_NOW | RTLD_NOLOAD);  // preloaded
  return library;
}

#define REAL(name) reinterpret_cast<decltype(&name)>(dlsym(RealLibrary(), #name))
#define SIMULATED(name) reinterpret_cast<decltype(&name)>(dlsym(SimulatedLibrary(), #name))

// Makes the simulated call unless the real one has failed, and returns the first error.
ncclResult_t Then(ncclResult_t real, const std::function<ncclResult_t()>& call_simulated) {
  if (real != ncclSuccess && real != ncclInProgress) return real;
  const ncclResult_t simulated = call_simulated();
  return simulated == ncclSuccess ? real : simulated;
}

#define ENQUEUE(name, comm, stream, ...)                   \
  Then(REAL(name)(__VA_ARGS__, PairOf(comm).real, stream), \
       [&] { return SIMULATED(name)(__VA_ARGS__, PairOf(comm).simulated, stream); })

// The simulated NCCL uses its ID in file names.
ncclUniqueId SimulatedIdOf(const ncclUniqueId& real) {
  const std::size_t hash = std::hash<std::string_view>()({real.internal, sizeof(real.internal)});
  ncclUniqueId id{};
  std::snprintf(id.internal, sizeof(id.internal), "%zx", hash);
  return id;
}

}  // namespace

extern "C" {

ncclResult_t ncclGetVersion(int* version) { return REAL(ncclGetVersion)(version); }
const char* ncclGetErrorString(ncclResult_t result) { return REAL(ncclGetErrorString)(result); }
const char* ncclGetLastError(ncclComm_t) { return REAL(ncclGetLastError)(nullptr); }
ncclResult_t ncclGetUniqueId(ncclUniqueId* id) { return REAL(ncclGetUniqueId)(id); }

ncclResult_t ncclCommInitRankConfig(ncclComm_t* created, int size, ncclUniqueId id, int rank,
                                    ncclConfig_t* config) {
  auto* const pair = new Communicators();
  *created = reinterpret_cast<ncclComm_t>(pair);
  return Then(REAL(ncclCommInitRankConfig)(&pair->real, size, id, rank, config), [&] {
    return SIMULATED(ncclCommInitRank)(&pair->simulated, size, SimulatedIdOf(id), rank);
  });
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* error) {
  return REAL(ncclCommGetAsyncError)(PairOf(comm).real, error);
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  return Then(REAL(ncclCommFinalize)(PairOf(comm).real),
              [&] { return SIMULATED(ncclCommFinalize)(PairOf(comm).simulated); });
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  return Then(REAL(ncclCommDestroy)(PairOf(comm).real),
              [&] { return SIMULATED(ncclCommDestroy)(PairOf(comm).simulated); });
}

// The simulated call is first, because an abort ends the kernels before it frees anything.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  SIMULATED(ncclCommAbort)(PairOf(comm).simulated);
  return REAL(ncclCommAbort)(PairOf(comm).real);
}

ncclResult_t ncclGroupStart() { return Then(REAL(ncclGroupStart)(), SIMULATED(ncclGroupStart)); }
ncclResult_t ncclGroupEnd() { return Then(REAL(ncclGroupEnd)(), SIMULATED(ncclGroupEnd)); }

ncclResult_t ncclAllReduce(const void* from, void* to, std::size_t count, ncclDataType_t type,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return ENQUEUE(ncclAllReduce, comm, stream, from, to, count, type, op);
}

ncclResult_t ncclReduce(const void* from, void* to, std::size_t count, ncclDataType_t type,
                        ncclRedOp_t op, int root, ncclComm_t comm, cudaStream_t stream) {
  return ENQUEUE(ncclReduce, comm, stream, from, to, count, type, op, root);
}

ncclResult_t ncclReduceScatter(const void* from, void* to, std::size_t count, ncclDataType_t type,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return ENQUEUE(ncclReduceScatter, comm, stream, from, to, count, type, op);
}

ncclResult_t ncclAllGather(const void* from, void* to, std::size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  return ENQUEUE(ncclAllGather, comm, stream, from, to, count, type);
}

ncclResult_t ncclBroadcast(const void* from, void* to, std::size_t count, ncclDataType_t type,
                           int root, ncclComm_t comm, cudaStream_t stream) {
  return ENQUEUE(ncclBroadcast, comm, stream, from, to, count, type, root);
}

ncclResult_t ncclSend(const void* from, std::size_t count, ncclDataType_t type, int peer,
                      ncclComm_t comm, cudaStream_t stream) {
  return ENQUEUE(ncclSend, comm, stream, from, count, type, peer);
}

ncclResult_t ncclRecv(void* to, std::size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  return ENQUEUE(ncclRecv, comm, stream, to, count, type, peer);
}

}  // extern "C"
}  // namespace cuda_simulator::real_nccl
