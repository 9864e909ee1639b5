#include "hora/collectives/mpi/mpi_group.h"

#include <algorithm>
#include <cstring>
#include <numeric>
#include <stdexcept>
#include <string>
#include <utility>

#include "hora/base/stop_detection.h"
#include "hora/collectives/mpi/mpi_error.h"
#include "hora/tensor/dtype.h"
#include "hora/tensor/reduce_op.h"

namespace hora::mpi_plugin {
namespace {

// MPI counts are ints.
constexpr std::uint64_t kMaxElements = 1u << 28;
constexpr std::uint64_t kMaxBytes = 1u << 30;
// Bounds the scratch memory of AllreducePair.
constexpr std::uint64_t kPairElements = 1u << 20;

constexpr int kTagBound = 32767;  // the smallest MPI_TAG_UB that the standard allows
constexpr int kDataTag = 1;

MPI_Op OpOf(ReduceOp op) {
  switch (op) {
    case ReduceOp::kSum:
      return MPI_SUM;
    case ReduceOp::kProduct:
      return MPI_PROD;
    case ReduceOp::kMin:
      return MPI_MIN;
    case ReduceOp::kMax:
      return MPI_MAX;
    default:
      return MPI_OP_NULL;
  }
}

// Integer sums and products wrap around, so they are computed in the unsigned type.
MPI_Datatype TypeOf(DType dtype, bool wraps) {
  switch (dtype) {
    case DType::kUInt32:
      return wraps ? MPI_UINT32_T : MPI_DATATYPE_NULL;
    case DType::kInt32:
      return wraps ? MPI_UINT32_T : MPI_INT32_T;
    case DType::kUInt64:
      return wraps ? MPI_UINT64_T : MPI_DATATYPE_NULL;
    case DType::kInt64:
      return wraps ? MPI_UINT64_T : MPI_INT64_T;
    case DType::kFloat32:
      return wraps ? MPI_FLOAT : MPI_DATATYPE_NULL;
    case DType::kFloat64:
      return wraps ? MPI_DOUBLE : MPI_DATATYPE_NULL;
    default:
      return MPI_DATATYPE_NULL;
  }
}

bool Wraps(ReduceOp op) { return op == ReduceOp::kSum || op == ReduceOp::kProduct; }

int TagOf(const char* name) {
  std::uint32_t hash = 2166136261u;
  for (; *name != '\0'; ++name) hash = (hash ^ static_cast<unsigned char>(*name)) * 16777619u;
  return static_cast<int>(hash % kTagBound);
}

// A barrier through the store. Unlike the creation of a communicator, this barrier can time out.
void StoreBarrier(const hora_plugin_group& group) {
  hora_plugin_error error{};
  const auto require = [&](int code) {
    if (code != 0) throw std::runtime_error(error.text);
  };
  const auto get = [&](const std::string& key) {
    char value = 0;
    std::size_t bytes = 1;
    require(group.get(group.store, key.c_str(), &value, &bytes, &error));
  };
  const std::string own = "here/" + std::to_string(group.rank);
  require(group.set(group.store, own.c_str(), "1", 1, &error));
  if (group.rank != 0) return get("all");
  for (int rank = 1; rank < group.size; ++rank) get("here/" + std::to_string(rank));
  require(group.set(group.store, "all", "1", 1, &error));
}

void CheckRanks(const hora_plugin_group& group) {
  int rank = 0, size = 0;
  Require(MPI_Comm_rank(MPI_COMM_WORLD, &rank), "MPI_Comm_rank");
  Require(MPI_Comm_size(MPI_COMM_WORLD, &size), "MPI_Comm_size");
  const int global_rank = group.global_ranks[group.rank];
  const int last = *std::max_element(group.global_ranks, group.global_ranks + group.size);
  if (rank == global_rank && last < size) return;
  throw std::runtime_error("rank mismatch: this process is rank " + std::to_string(global_rank) +
                           " of the job, but MPI rank " + std::to_string(rank) + " of " +
                           std::to_string(size) +
                           "; start all ranks with mpirun or horarun --mpi, using the same MPI");
}

}  // namespace

plugin::Description MpiGroup::Describe() {
  return {.text = MpiProcess::Version(), .unavailable_reason = MpiProcess::UnavailableReason()};
}

bool MpiGroup::Reduces(hora_plugin_element element) noexcept {
  const auto op = static_cast<ReduceOp>(element.reduce_op);
  const MPI_Datatype type = TypeOf(static_cast<DType>(element.dtype), Wraps(op));
  return OpOf(op) != MPI_OP_NULL && type != MPI_DATATYPE_NULL;
}

MpiGroup::MpiGroup(const hora_plugin_group& group)
    : timeout_(group.timeout_ms),
      rank_(group.rank),
      size_(group.size),
      on_wait_(group.on_wait),
      process_(MpiProcess::Instance()) {
  process_.Run(Once([&] { CheckRanks(group); }));
  StoreBarrier(group);
  process_.Run(Once([&] { CreateCommunicator(group); }));
  process_.AdjustGroupCount(1);
}

MpiGroup::~MpiGroup() {
  process_.AdjustGroupCount(-1);
  if (failed_) process_.KeepUntilExit(std::move(operand_));
  if (failed_ || aborted_) return;  // peers may have exited
  process_.Run(Once([this] { MPI_Comm_free(&communicator_); }));
}

void MpiGroup::CreateCommunicator(const hora_plugin_group& group) {
  MPI_Group all, members;
  Require(MPI_Comm_group(MPI_COMM_WORLD, &all), "MPI_Comm_group");
  Require(MPI_Group_incl(all, group.size, group.global_ranks, &members), "MPI_Group_incl");
  const int code =
      MPI_Comm_create_group(MPI_COMM_WORLD, members, TagOf(group.name), &communicator_);
  MPI_Group_free(&members);
  MPI_Group_free(&all);
  Require(code, "MPI_Comm_create_group");
  Require(MPI_Comm_set_errhandler(communicator_, MPI_ERRORS_RETURN), "MPI_Comm_set_errhandler");
}

void MpiGroup::Complete(const Begin& begin) {
  const TimePoint start = std::chrono::steady_clock::now();  // a plugin does not link hora::Now
  RunningDeadline deadline(start + timeout_, start);
  std::vector<MPI_Request> requests;
  bool begun = false;
  const auto step = [&] {
    if (aborted_) throw std::runtime_error("the group was aborted");
    if (!begun) begin(requests);
    begun = true;
    int done = 0;
    Require(
        MPI_Testall(static_cast<int>(requests.size()), requests.data(), &done, MPI_STATUSES_IGNORE),
        "MPI_Testall");
    if (done == 0 && deadline.HasPassed(std::chrono::steady_clock::now())) {
      throw std::runtime_error("timed out after " + std::to_string(timeout_.count() / 1000.0) +
                               " s; at least one rank has not joined the operation");
    }
    return done != 0;
  };
  try {
    process_.Run(step, on_wait_);
  } catch (...) {
    failed_ = true;
    MpiProcess::RecordFailure();
    throw;
  }
}

void MpiGroup::Allreduce(void* buffer, std::uint64_t count, hora_plugin_element element) {
  const auto op = static_cast<ReduceOp>(element.reduce_op);
  const auto dtype = static_cast<DType>(element.dtype);
  const MPI_Datatype type = TypeOf(dtype, Wraps(op));
  auto* next = static_cast<std::byte*>(buffer);
  if (size_ == 2) return AllreducePair(next, count, type, OpOf(op));
  int type_bytes = 0;
  while (count > 0) {
    const int part = static_cast<int>(std::min(count, kMaxElements));
    Complete([&](std::vector<MPI_Request>& requests) {
      Require(MPI_Type_size(type, &type_bytes), "MPI_Type_size");
      Require(MPI_Iallreduce(MPI_IN_PLACE, next, part, type, OpOf(op), communicator_,
                             &requests.emplace_back()),
              "MPI_Iallreduce");
    });
    next += static_cast<std::ptrdiff_t>(part) * type_bytes;
    count -= static_cast<std::uint64_t>(part);
  }
}

// For two ranks, MPI_Iallreduce of Open MPI reduces on one rank and then broadcasts, so the two
// directions of the link take turns. An exchange uses both at once. All operators are commutative.
void MpiGroup::AllreducePair(std::byte* data, std::uint64_t count, MPI_Datatype type, MPI_Op op) {
  while (count > 0) {
    const std::uint64_t part = std::min(count, kPairElements);
    std::uint64_t bytes = 0;
    Complete([&](std::vector<MPI_Request>& requests) {
      int type_bytes = 0;
      Require(MPI_Type_size(type, &type_bytes), "MPI_Type_size");
      bytes = part * static_cast<std::uint64_t>(type_bytes);
      if (operand_.size() < bytes) operand_.resize(bytes);
      Transfer(operand_.data(), bytes, 1 - rank_, /*receives=*/true, requests);
      Transfer(data, bytes, 1 - rank_, /*receives=*/false, requests);
    });
    process_.Run(Once([&] {
      Require(MPI_Reduce_local(operand_.data(), data, static_cast<int>(part), type, op),
              "MPI_Reduce_local");
    }));
    data += bytes;
    count -= part;
  }
}

void MpiGroup::Broadcast(void* buffer, std::uint64_t bytes, int root) {
  for (std::uint64_t offset = 0; offset < bytes; offset += kMaxBytes) {
    std::byte* const next = static_cast<std::byte*>(buffer) + offset;
    const int part = static_cast<int>(std::min(bytes - offset, kMaxBytes));
    Complete([&](std::vector<MPI_Request>& requests) {
      Require(MPI_Ibcast(next, part, MPI_BYTE, root, communicator_, &requests.emplace_back()),
              "MPI_Ibcast");
    });
  }
}

void MpiGroup::Allgather(const void* input, void* output, const std::uint64_t* bytes_by_rank) {
  const auto size = static_cast<std::size_t>(size_);
  std::vector<std::uint64_t> begins(size + 1, 0);
  std::partial_sum(bytes_by_rank, bytes_by_rank + size, begins.begin() + 1);
  auto* const out = static_cast<std::byte*>(output);
  const std::uint64_t own = bytes_by_rank[rank_];
  if (begins[size] > kMaxBytes) {
    if (own > 0) std::memcpy(out + begins[static_cast<std::size_t>(rank_)], input, own);
    for (std::size_t rank = 0; rank < size; ++rank) {
      Broadcast(out + begins[rank], bytes_by_rank[rank], static_cast<int>(rank));
    }
    return;
  }
  const std::vector<int> offsets(begins.begin(), begins.end() - 1);
  const std::vector<int> counts(bytes_by_rank, bytes_by_rank + size);
  Complete([&](std::vector<MPI_Request>& requests) {
    Require(MPI_Iallgatherv(input, static_cast<int>(own), MPI_BYTE, output, counts.data(),
                            offsets.data(), MPI_BYTE, communicator_, &requests.emplace_back()),
            "MPI_Iallgatherv");
  });
}

// The split into requests depends only on `bytes`, so both ends post matching requests.
void MpiGroup::Transfer(std::byte* data, std::uint64_t bytes, int peer, bool receives,
                        std::vector<MPI_Request>& requests) {
  while (bytes > 0) {
    const int part = static_cast<int>(std::min(bytes, kMaxBytes));
    MPI_Request* const request = &requests.emplace_back();
    if (receives) {
      Require(MPI_Irecv(data, part, MPI_BYTE, peer, kDataTag, communicator_, request), "MPI_Irecv");
    } else {
      Require(MPI_Isend(data, part, MPI_BYTE, peer, kDataTag, communicator_, request), "MPI_Isend");
    }
    data += part;
    bytes -= static_cast<std::uint64_t>(part);
  }
}

void MpiGroup::Alltoall(const void* input, const std::uint64_t* bytes_to, void* output,
                        const std::uint64_t* bytes_from) {
  // Transfer takes a non-const pointer for both directions; it does not modify sent data.
  auto* const in = static_cast<std::byte*>(const_cast<void*>(input));
  auto* const out = static_cast<std::byte*>(output);
  Complete([&](std::vector<MPI_Request>& requests) {
    std::uint64_t received = 0, sent = 0;
    for (int peer = 0; peer < size_; ++peer) {
      if (peer != rank_) Transfer(out + received, bytes_from[peer], peer, true, requests);
      received += bytes_from[peer];
    }
    for (int peer = 0; peer < size_; ++peer) {
      if (peer != rank_) Transfer(in + sent, bytes_to[peer], peer, false, requests);
      sent += bytes_to[peer];
    }
  });
  const std::uint64_t from = std::reduce(bytes_to, bytes_to + rank_);
  const std::uint64_t to = std::reduce(bytes_from, bytes_from + rank_);
  if (bytes_to[rank_] > 0) std::memcpy(out + to, in + from, bytes_to[rank_]);
}

}  // namespace hora::mpi_plugin
