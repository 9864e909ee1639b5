// The functions of NCCL that the simulator implements. stubs.sh generates all others.
//
// Every operation blocks its stream until all of its participants have reached it, or until the
// communicator is aborted. A dead rank is never detected, as within one host. The calls block the
// host where those of the real NCCL do; test_life_cycle.py compares the two.
#include <dlfcn.h>
#include <nccl.h>
#include <pthread.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <cstring>
#include <fstream>
#include <map>
#include <random>
#include <utility>

#include "cuda_simulator/exchange.h"
#include "cuda_simulator/reductions.h"
#include "cuda_simulator/report.h"
#include "cuda_simulator/simulator.h"

// Never freed, so that a call after its destruction can be reported.
struct ncclComm {
  std::string id;
  int rank, size, device;
  bool is_blocking;
  bool is_of_pytorch = false;
  bool is_finalized = false;
  bool is_destroyed = false;
  std::vector<std::uint64_t> gpus;  // the Simulator::GpuId of each rank
  ncclResult_t error = ncclSuccess;
  std::map<std::pair<std::string, int>, int> calls;  // by channel and participant
  cuda_simulator::Marker last_launch;
  // Continues the call that has returned ncclInProgress. Returns true once it is complete.
  std::function<bool()> pending;
  std::vector<std::string> factors;  // of the operators from ncclRedOpCreatePreMulSum
};

namespace cuda_simulator {
namespace {

struct NcclError {
  ncclResult_t code;
};

// One collective, send or receive.
struct Transfer {
  ncclComm_t comm;
  cudaStream_t stream;
  Exchange exchange;
  Access input, output;
  std::function<void(const Exchange&, std::byte* output)> write_output;
  std::function<void(std::string& payload)> prepare_input = nullptr;
};

thread_local int group_depth = 0;
thread_local std::vector<Transfer> grouped_transfers;

ncclResult_t Call(const char* name, const std::function<ncclResult_t(Simulator&)>& body) {
  ncclResult_t result = ncclUnhandledCudaError;
  try {
    Simulator::Call(name, [&](Simulator& simulator) { result = body(simulator); });
  } catch (const NcclError& error) {
    return error.code;
  }
  return result;
}

[[noreturn]] void FailUsage(const std::string& reason) {
  ReportViolation("NCCL usage", Concat(CurrentThread().call, " ", reason));
  throw NcclError{ncclInvalidUsage};
}

void CheckAlive(ncclComm_t comm) {
  if (comm == nullptr || comm->is_destroyed) FailUsage("uses a destroyed communicator");
}

void CheckReady(ncclComm_t comm) {
  CheckAlive(comm);
  if (comm->pending) FailUsage("uses a communicator whose previous call is still in progress");
}

// Finishes a call with `step`. On a non-blocking communicator, ncclCommGetAsyncError does that.
ncclResult_t Complete(Simulator& simulator, ncclComm_t comm, std::function<bool()> step) {
  if (!comm->is_blocking) {
    comm->pending = std::move(step);
    return ncclInProgress;
  }
  simulator.BlockUntil([&] { return comm->is_destroyed || step(); });
  return comm->is_destroyed ? ncclInternalError : comm->error;
}

Exchange NextExchange(ncclComm_t comm, const std::string& channel, std::string signature, int self,
                      int participants) {
  return {Concat(comm->id, ".", channel, ".", comm->calls[{channel, self}]++), std::move(signature),
          self, participants};
}

// --- Launches ------------------------------------------------------------------------------------

Task TaskOf(ncclComm_t comm, std::vector<Transfer> transfers) {
  return [comm, transfers = std::move(transfers), has_sent = false]() mutable {
    if (comm->is_destroyed) return true;
    if (!std::exchange(has_sent, true)) {
      for (Transfer& transfer : transfers) {
        if (IsSkipped(transfer.input.bytes)) transfer.input.bytes = 0;
        std::string payload(reinterpret_cast<char*>(Backing(transfer.input.address)),
                            transfer.input.bytes);
        if (transfer.prepare_input) transfer.prepare_input(payload);
        transfer.exchange.Send(std::move(payload));
      }
    }
    if (!std::ranges::all_of(transfers, [](Transfer& one) { return one.exchange.Receive(); })) {
      return false;
    }
    for (const Transfer& transfer : transfers) {
      if (transfer.output.bytes == 0 || transfer.exchange.has_mismatch()) continue;
      if (IsSkipped(transfer.output.bytes)) continue;
      transfer.write_output(transfer.exchange, Backing(transfer.output.address));
    }
    return true;
  };
}

std::vector<ncclComm_t>& Communicators() {
  static auto* const communicators = new std::vector<ncclComm_t>();
  return *communicators;
}

// Kernels of different communicators can deadlock unless stream dependencies order them. PyTorch
// does not order its own communicators, so such pairs are exempt. So is a communicator of one rank,
// which waits for no other GPU.
void CheckOrderedAfterOthers(Simulator& simulator, ncclComm_t comm, const Stream& stream,
                             const std::string& name) {
  for (const ncclComm_t other : Communicators()) {
    if (comm->size == 1 || other->size == 1) continue;
    if (other->device != comm->device || (other->is_of_pytorch && comm->is_of_pytorch)) continue;
    if (other->is_destroyed || simulator.IsOrderedAfter(stream, other->last_launch)) continue;
    ReportViolation("launch order", name + " can run concurrently with another communicator");
  }
}

// Enqueues the transfers of one communicator as one kernel, and logs it for launch_order.py.
void Launch(Simulator& simulator, ncclComm_t comm, std::vector<Transfer> transfers) {
  const cudaStream_t handle = transfers.front().stream;
  Stream& stream = handle ? simulator.StreamOf(handle) : simulator.DefaultStream(comm->device);
  if (stream.device != comm->device) FailUsage("uses a stream of another device");
  if (stream.capture != nullptr) simulator.FailUnimplemented("a capturing stream");
  const std::string name = transfers.front().exchange.signature();
  std::string line = Concat(ProcessName(), "\t", name, "\t");
  std::vector<Access> accesses;
  for (const Transfer& transfer : transfers) {
    if (transfer.stream != handle) simulator.FailUnimplemented("several streams in one group");
    accesses.insert(accesses.end(), {transfer.input, transfer.output});
    line += transfer.exchange.key() + " ";
  }
  AppendLine(Concat("launches.", getpid(), ".", comm->device), line);
  simulator.Wait(stream, comm->last_launch);  // NCCL serializes the kernels of a communicator
  CheckOrderedAfterOthers(simulator, comm, stream, name);
  simulator.Submit(stream, name, accesses, TaskOf(comm, std::move(transfers)));
  comm->last_launch = simulator.Mark(stream);
}

// NCCL connects ranks at their first collective, and at their first message in each direction. That
// call blocks the host until the peers have made it too.
std::vector<Exchange> StartConnections(const std::vector<Transfer>& transfers) {
  std::vector<Exchange> connections;
  for (const Transfer& transfer : transfers) {
    const bool is_first = transfer.exchange.key().ends_with(".0");  // see NextExchange
    if (is_first) connections.emplace_back(transfer.exchange.Derive("connect")).Send("");
  }
  return connections;
}

ncclResult_t LaunchGroup(Simulator& simulator) {
  std::vector<Transfer> remaining = std::exchange(grouped_transfers, {});
  ncclResult_t result = ncclSuccess;
  while (!remaining.empty()) {
    const ncclComm_t comm = remaining.front().comm;
    const auto own = std::ranges::stable_partition(
        remaining, [&](const Transfer& transfer) { return transfer.comm != comm; });
    const std::vector<Transfer> transfers(own.begin(), own.end());
    remaining.erase(own.begin(), own.end());
    std::vector<Exchange> connections = StartConnections(transfers);
    const ncclResult_t own_result = Complete(simulator, comm, [=, &simulator]() mutable {
      if (!std::ranges::all_of(connections, &Exchange::Receive)) return false;
      Launch(simulator, comm, transfers);
      return true;
    });
    if (own_result != ncclSuccess) result = own_result;
  }
  return result;
}

ncclResult_t Add(Simulator& simulator, Transfer transfer) {
  grouped_transfers.push_back(std::move(transfer));
  return group_depth > 0 ? ncclSuccess : LaunchGroup(simulator);
}

// --- Operations ----------------------------------------------------------------------------------

// The arguments that all participants of a call must agree on.
struct Signature {
  const char* name;
  std::size_t count;
  ncclDataType_t type;
  int op = -1;    // -1: none
  int root = -1;  // -1: none

  std::size_t bytes() const { return count * SizeOf(type); }
  std::string ToString() const {
    return Concat(name, "(count=", count, ", type=", type,
                  op < 0 ? "" : Concat(", op=", std::min<int>(op, ncclNumOps)),
                  root < 0 ? "" : Concat(", root=", root), ")");
  }
};

// Returns a collective whose output is the concatenation of `bytes` at `offset` of each payload.
Transfer Collective(const Signature& signature, ncclComm_t comm, cudaStream_t stream, Access input,
                    Access output, std::size_t offset = 0) {
  CheckReady(comm);
  if (signature.root >= comm->size) FailUsage("names a root that does not exist");
  return {comm,
          stream,
          NextExchange(comm, "collective", signature.ToString(), comm->rank, comm->size),
          input,
          output,
          [=, bytes = signature.bytes()](const Exchange& exchange, std::byte* to) {
            for (int rank = 0; rank < comm->size; ++rank) {
              if (exchange.payload(rank).empty()) continue;
              std::memcpy(to, exchange.payload(rank).data() + offset, bytes);
              to += bytes;
            }
          }};
}

Access Reads(const void* address, std::size_t bytes) { return {address, bytes, false}; }
Access Writes(const void* address, std::size_t bytes) { return {address, bytes, true}; }

ncclResult_t Reduction(const Signature& signature, const void* from, void* to, bool scatters,
                       ncclComm_t comm, cudaStream_t stream) {
  return Call(signature.name, [&](Simulator& simulator) {
    CheckReady(comm);
    const std::size_t bytes = signature.bytes(), parts = scatters ? comm->size : 1;
    const bool has_output = signature.root < 0 || signature.root == comm->rank;
    Transfer transfer = Collective(signature, comm, stream, Reads(from, parts * bytes),
                                   Writes(to, has_output ? bytes : 0));
    auto op = static_cast<ncclRedOp_t>(signature.op);
    if (op >= ncclNumOps) {
      transfer.prepare_input = [=, factor = comm->factors.at(op - ncclNumOps)](std::string& input) {
        Scale(input.data(), parts * signature.count, signature.type, factor.data());
      };
      op = ncclSum;
    }
    transfer.write_output = [=](const Exchange& exchange, std::byte* output) {
      std::vector<const char*> inputs;
      for (int rank = 0; rank < comm->size; ++rank) {
        inputs.push_back(exchange.payload(rank).data() + (scatters ? comm->rank * bytes : 0));
      }
      const std::size_t count = signature.count;
      if (scatters || signature.root >= 0) {
        return Reduce(inputs, comm->rank, output, 0, count, signature.type, op);
      }
      // Each rank of a ring allreduce finishes one chunk, so an element's position selects its
      // order.
      for (int last = 0; last < comm->size; ++last) {
        Reduce(inputs, last, output, count * last / comm->size, count * (last + 1) / comm->size,
               signature.type, op);
      }
    };
    return Add(simulator, std::move(transfer));
  });
}

// The sender is participant 0 of the exchange, and the receiver participant 1.
ncclResult_t PointToPoint(bool sends, const void* buffer, std::size_t count, ncclDataType_t type,
                          int peer, ncclComm_t comm, cudaStream_t stream) {
  return Call(sends ? "ncclSend" : "ncclRecv", [&](Simulator& simulator) {
    CheckReady(comm);
    if (peer < 0 || peer >= comm->size) FailUsage("names a peer that does not exist");
    const Signature signature{"ncclSend/ncclRecv", count, type};
    const std::size_t bytes = signature.bytes();
    const std::string channel = Concat(sends ? comm->rank : peer, "to", sends ? peer : comm->rank);
    return Add(simulator,
               {comm, stream, NextExchange(comm, channel, signature.ToString(), sends ? 0 : 1, 2),
                Reads(buffer, sends ? bytes : 0), Writes(buffer, sends ? 0 : bytes),
                [bytes](const Exchange& exchange, std::byte* output) {
                  std::memcpy(output, exchange.payload(0).data(), bytes);
                }});
  });
}

ncclComm_t NewCommunicator(std::string id, int rank, int size, int device, bool is_blocking) {
  auto* const comm = Communicators().emplace_back(new ncclComm());
  comm->id = std::move(id);
  comm->rank = rank;
  comm->size = size;
  comm->device = device;
  comm->is_blocking = is_blocking;
  return comm;
}

// Returns whether the communicator's kernels are complete, and then orders the host after them.
bool Flush(Simulator& simulator, ncclComm_t comm) {
  const Marker& last = comm->last_launch;
  if (last.stream != nullptr && last.stream->completed < last.position.tasks) return false;
  simulator.Synchronize(last);
  return true;
}

// Returns the step that waits for the communicator's kernels, and then for all ranks of the host.
std::function<bool()> Finalization(Simulator& simulator, ncclComm_t comm) {
  comm->is_finalized = true;
  const std::uint64_t host = Simulator::HostOf(comm->gpus[comm->rank]);
  const auto is_local = [host](std::uint64_t gpu) { return Simulator::HostOf(gpu) == host; };
  const int local_rank =
      std::count_if(comm->gpus.begin(), comm->gpus.begin() + comm->rank, is_local);
  const int local_size = std::ranges::count_if(comm->gpus, is_local);
  Exchange barrier =
      NextExchange(comm, Concat("finalize", host), "ncclCommFinalize", local_rank, local_size);
  return [&simulator, comm, barrier, has_arrived = false]() mutable {
    if (!has_arrived && !Flush(simulator, comm)) return false;
    if (!std::exchange(has_arrived, true)) barrier.Send("");
    return barrier.Receive();
  };
}

// Sleeps for the time that delay_nccl_start has set, in the first process that gets here.
void DelayStart() {
  const std::string path = SharedPath("nccl_start_delay");
  unsigned seconds = 0;
  if (std::ifstream(path) >> seconds && std::remove(path.c_str()) == 0) sleep(seconds);
}

}  // namespace

extern "C" {

ncclResult_t ncclGetVersion(int* version) {
  *version = NCCL_VERSION_CODE;
  return ncclSuccess;
}

const char* ncclGetErrorString(ncclResult_t result) {
  return result == ncclInvalidUsage ? "invalid usage" : "simulated NCCL error";
}

const char* ncclGetLastError(ncclComm_t) { return ""; }

// --- Communicators -------------------------------------------------------------------------------

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  std::random_device random;
  *id = {};
  std::snprintf(id->internal, sizeof(id->internal), "%08x%08x", random(), random());
  return ncclSuccess;
}

static std::atomic<bool> is_start_failing = false;
static std::atomic<std::size_t> start_stack_bytes = 0;

static void RecordStartStack() {
  pthread_attr_t attributes;
  if (pthread_getattr_np(pthread_self(), &attributes) != 0) return;
  std::size_t bytes = 0;
  pthread_attr_getstacksize(&attributes, &bytes);
  pthread_attr_destroy(&attributes);
  start_stack_bytes = bytes;
}

void simulator_fail_nccl_start() { is_start_failing = true; }

void simulator_nccl_start_stack(std::size_t* bytes) { *bytes = start_stack_bytes; }

ncclResult_t ncclCommInitRank(ncclComm_t* created, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(created, size, id, rank, nullptr);
}

ncclResult_t ncclCommInitRankConfig(ncclComm_t* created, int size, ncclUniqueId id, int rank,
                                    ncclConfig_t* config) {
  if (is_start_failing) return ncclSystemError;
  const char* const network = std::getenv("NCCL_NET");
  if (network != nullptr && strcasecmp(network, "Socket") != 0) return ncclInvalidUsage;
  RecordStartStack();
  DelayStart();
  Dl_info caller{};
  dladdr(__builtin_return_address(0), &caller);
  return Call(__func__, [&](Simulator& simulator) {
    simulator.CheckUnsafeCall();
    const int device = simulator.UseCurrentDevice();
    const ncclComm_t comm = *created = NewCommunicator(id.internal, rank, size, device,
                                                       config == nullptr || config->blocking != 0);
    comm->is_of_pytorch = caller.dli_fname != nullptr && std::strstr(caller.dli_fname, "libtorch");
    Exchange exchange =
        NextExchange(comm, "init", Concat("ncclCommInitRank(", size, ")"), rank, size);
    // The payload is the GPU and the host's ID. NCCL compares GPUs only within a host.
    const char* const host = std::getenv("NCCL_HOSTID");
    exchange.Send(Concat(simulator.GpuId(device), " ", host == nullptr ? "" : host));
    return Complete(simulator, comm, [comm, exchange]() mutable {
      if (!exchange.Receive()) return false;
      std::set<std::string> gpus;
      for (int peer = 0; peer < comm->size; ++peer) {
        comm->gpus.push_back(std::stoull(exchange.payload(peer)));
        gpus.insert(exchange.payload(peer));
      }
      if (std::ssize(gpus) != comm->size) comm->error = ncclInvalidUsage;  // a duplicate GPU
      return true;
    });
  });
}

// Blocks even on a non-blocking communicator.
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* created,
                           ncclConfig_t* config) {
  return Call(__func__, [&](Simulator& simulator) {
    CheckReady(parent);
    Exchange exchange = NextExchange(parent, "split", "ncclCommSplit", parent->rank, parent->size);
    exchange.Send(Concat(color, " ", key));
    simulator.BlockUntil([&] { return parent->is_destroyed || exchange.Receive(); });
    if (parent->is_destroyed) return ncclInternalError;
    int rank = 0;
    std::multimap<int, std::uint64_t> gpus;  // by key
    for (int peer = 0; peer < parent->size; ++peer) {
      int peer_color = 0, peer_key = 0;
      std::istringstream(exchange.payload(peer)) >> peer_color >> peer_key;
      if (peer_color != color) continue;
      gpus.emplace(peer_key, parent->gpus[peer]);
      rank += std::pair(peer_key, peer) < std::pair(key, parent->rank);
    }
    *created = nullptr;
    if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;
    *created =
        NewCommunicator(Concat(exchange.key(), ".", color), rank, std::ssize(gpus), parent->device,
                        config ? config->blocking != 0 : parent->is_blocking);
    (*created)->is_of_pytorch = parent->is_of_pytorch;
    for (const auto& [peer_key, gpu] : gpus) (*created)->gpus.push_back(gpu);
    return ncclSuccess;
  });
}

ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* error) {
  return Call(__func__, [&](Simulator&) {
    CheckAlive(comm);
    if (std::function<bool()> step = std::exchange(comm->pending, nullptr); step && !step()) {
      comm->pending = std::move(step);
    }
    *error = comm->pending ? ncclInProgress : comm->error;
    return ncclSuccess;
  });
}

ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  return Call(__func__, [&](Simulator& simulator) {
    CheckReady(comm);
    return Complete(simulator, comm, Finalization(simulator, comm));
  });
}

ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  return Call(__func__, [&](Simulator& simulator) {
    CheckReady(comm);
    simulator.CheckUnsafeCall();
    if (!comm->is_finalized) simulator.BlockUntil(Finalization(simulator, comm));
    comm->is_destroyed = true;
    return ncclSuccess;
  });
}

// Like NCCL, waits until the communicator's kernels have exited.
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  return Call(__func__, [&](Simulator& simulator) {
    if (comm == nullptr) return ncclSuccess;
    CheckAlive(comm);
    comm->is_destroyed = true;
    simulator.RunTasks();
    simulator.Synchronize(comm->last_launch);
    return ncclSuccess;
  });
}

ncclResult_t ncclCommCount(ncclComm_t comm, int* size) {
  *size = comm->size;
  return ncclSuccess;
}

ncclResult_t ncclCommUserRank(ncclComm_t comm, int* rank) {
  *rank = comm->rank;
  return ncclSuccess;
}

// --- Memory and operators ------------------------------------------------------------------------

ncclResult_t ncclMemAlloc(void** address, std::size_t bytes) {
  return cudaMalloc(address, bytes) == cudaSuccess ? ncclSuccess : ncclUnhandledCudaError;
}

ncclResult_t ncclMemFree(void* address) {
  return cudaFree(address) == cudaSuccess ? ncclSuccess : ncclUnhandledCudaError;
}

ncclResult_t ncclCommRegister(ncclComm_t comm, void* address, std::size_t bytes, void** handle) {
  return Call(__func__, [&](Simulator& simulator) {
    CheckReady(comm);
    if (simulator.memory().Find(address, bytes) == nullptr) FailUsage("gets unallocated memory");
    *handle = address;
    return ncclSuccess;
  });
}

ncclResult_t ncclCommDeregister(ncclComm_t comm, void*) {
  return Call(__func__, [&](Simulator&) {
    CheckAlive(comm);
    return ncclSuccess;
  });
}

ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* op, void* factor, ncclDataType_t type,
                                      ncclScalarResidence_t residence, ncclComm_t comm) {
  return Call(__func__, [&](Simulator& simulator) {
    if (residence != ncclScalarHostImmediate) simulator.FailUnimplemented("a factor on the device");
    *op = static_cast<ncclRedOp_t>(ncclNumOps + comm->factors.size());
    comm->factors.emplace_back(static_cast<const char*>(factor), SizeOf(type));
    return ncclSuccess;
  });
}

ncclResult_t ncclRedOpDestroy(ncclRedOp_t, ncclComm_t) { return ncclSuccess; }

// --- Communication -------------------------------------------------------------------------------

ncclResult_t ncclGroupStart() {
  ++group_depth;
  return ncclSuccess;
}

ncclResult_t ncclGroupEnd() {
  return Call(__func__, [](Simulator& simulator) {
    if (group_depth == 0) FailUsage("has no matching ncclGroupStart");
    return --group_depth > 0 ? ncclSuccess : LaunchGroup(simulator);
  });
}

ncclResult_t ncclAllReduce(const void* from, void* to, std::size_t count, ncclDataType_t type,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return Reduction({__func__, count, type, op}, from, to, /*scatters=*/false, comm, stream);
}

ncclResult_t ncclReduce(const void* from, void* to, std::size_t count, ncclDataType_t type,
                        ncclRedOp_t op, int root, ncclComm_t comm, cudaStream_t stream) {
  return Reduction({__func__, count, type, op, root}, from, to, /*scatters=*/false, comm, stream);
}

ncclResult_t ncclReduceScatter(const void* from, void* to, std::size_t count, ncclDataType_t type,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return Reduction({__func__, count, type, op}, from, to, /*scatters=*/true, comm, stream);
}

ncclResult_t ncclAllGather(const void* from, void* to, std::size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  const Signature signature{__func__, count, type};
  const std::size_t bytes = signature.bytes();
  return Call(__func__, [&](Simulator& simulator) {
    return Add(simulator, Collective(signature, comm, stream, Reads(from, bytes),
                                     Writes(to, bytes * comm->size)));
  });
}

ncclResult_t ncclGather(const void* from, void* to, std::size_t count, ncclDataType_t type,
                        int root, ncclComm_t comm, cudaStream_t stream) {
  const Signature signature{.name = __func__, .count = count, .type = type, .root = root};
  const std::size_t bytes = signature.bytes();
  return Call(__func__, [&](Simulator& simulator) {
    return Add(simulator, Collective(signature, comm, stream, Reads(from, bytes),
                                     Writes(to, comm->rank == root ? bytes * comm->size : 0)));
  });
}

ncclResult_t ncclAlltoAll(const void* from, void* to, std::size_t count, ncclDataType_t type,
                          ncclComm_t comm, cudaStream_t stream) {
  const Signature signature{__func__, count, type};
  const std::size_t bytes = signature.bytes();
  return Call(__func__, [&](Simulator& simulator) {
    return Add(simulator, Collective(signature, comm, stream, Reads(from, bytes * comm->size),
                                     Writes(to, bytes * comm->size), bytes * comm->rank));
  });
}

ncclResult_t ncclBroadcast(const void* from, void* to, std::size_t count, ncclDataType_t type,
                           int root, ncclComm_t comm, cudaStream_t stream) {
  const Signature signature{.name = __func__, .count = count, .type = type, .root = root};
  const std::size_t bytes = signature.bytes();
  return Call(__func__, [&](Simulator& simulator) {
    const bool is_root = comm->rank == root;
    return Add(simulator, Collective(signature, comm, stream, Reads(from, is_root ? bytes : 0),
                                     Writes(to, is_root && from == to ? 0 : bytes)));
  });
}

ncclResult_t ncclBcast(void* buffer, std::size_t count, ncclDataType_t type, int root,
                       ncclComm_t comm, cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

ncclResult_t ncclSend(const void* from, std::size_t count, ncclDataType_t type, int peer,
                      ncclComm_t comm, cudaStream_t stream) {
  return PointToPoint(/*sends=*/true, from, count, type, peer, comm, stream);
}

ncclResult_t ncclRecv(void* to, std::size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  return PointToPoint(/*sends=*/false, to, count, type, peer, comm, stream);
}

}  // extern "C"
}  // namespace cuda_simulator
