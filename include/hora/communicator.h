// The main interface of hora: start here.
//
//   hora::Result<hora::Communicator> world = hora::Communicator::Init();
//   if (!world.ok()) return Report(world.status());
//   std::vector<float> values = ...;
//   hora::Status status = world->Allreduce(values);
#pragma once

#include <chrono>
#include <cstdint>
#include <exception>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "hora/buffer.h"
#include "hora/status.h"

// The arguments and results of libhora.so contain types of the standard library, whose layouts
// depend on these settings. The tag is part of the symbols, so a program with other settings than
// the library's does not link, and the linker's message names the setting.
#if defined(_LIBCPP_VERSION)
#define HORA_ABI_TAG [[gnu::abi_tag("compiled_with_libcxx")]]
#elif defined(_GLIBCXX_DEBUG)
#define HORA_ABI_TAG [[gnu::abi_tag("compiled_with_GLIBCXX_DEBUG")]]
#elif defined(_GLIBCXX_USE_CXX11_ABI) && !_GLIBCXX_USE_CXX11_ABI
#define HORA_ABI_TAG [[gnu::abi_tag("compiled_with_GLIBCXX_USE_CXX11_ABI_0")]]
#else
#define HORA_ABI_TAG
#endif

namespace hora::api {
class Group;
class Operation;
}  // namespace hora::api

namespace hora::HORA_API_NAMESPACE {

enum class ReduceOp {
  kAverage = 0,  // the mean of integers is truncated toward zero
  kSum = 1,
  kAdasum = 2,  // for Allreduce and Reduce of floating-point numbers
  kMin = 3,
  kMax = 4,
  kProduct = 5,
};

class HORA_ABI_TAG Communicator;

// An asynchronous operation, which makes progress in the background. Its outputs are valid once a
// wait has returned success. Any number of operations may be pending. Not thread-safe.
class [[nodiscard]] HORA_ABI_TAG Work {
 public:
  Work();  // a finished, successful operation
  Work(Work&& other) noexcept;
  Work& operator=(Work&& other) noexcept;  // first waits like the destructor
  // Waits, because the operation uses the program's memory, and ignores an error.
  //
  // An exception does not wait for a rank that has not started its side. It cancels a receive, and
  // a send continues on a copy. So does a collective that some rank has not started one second
  // after this rank, and its output on this rank then stays unchanged.
  ~Work();

  // Returns whether Wait would return without blocking.
  bool IsDone() const;
  // Blocks until the operation has finished or failed. Further calls return the same status.
  Status Wait();
  // Like Wait, but returns kTimeout if the operation is still pending after `timeout`.
  Status WaitFor(std::chrono::milliseconds timeout);
  // Cancels a receive that no message has matched yet, and returns true. The next receive with its
  // peer and tag gets the message instead, and Wait returns kInvalidArgument. In all other cases,
  // also for sends and collectives, returns false and changes nothing. Never blocks.
  bool Cancel();

 private:
  friend class Communicator;
  explicit Work(std::unique_ptr<api::Operation> operation);

  std::unique_ptr<api::Operation> operation_;
};

// Describes a rank of a program that has its own launcher.
struct InitOptions {
  int rank = 0;
  int size = 1;
  // The host of rank 0 and a free port on it, as in "node1:29500". The same on all ranks.
  std::string address{};
  // The secret that authenticates the ranks: 64 hexadecimal digits, as from Communicator::NewKey.
  // The same on all ranks. hora never sends it.
  std::string key{};
  // How long Init waits for the other ranks. Zero selects HORA_START_TIMEOUT_SECONDS.
  std::chrono::milliseconds timeout{0};
};

// A group of ranks that run collective operations together. A copy refers to the same group. The
// rank leaves the group when the last copy and the last pending Work are destroyed. Thread-safe.
//
// Every rank of the group must start each collective, with the same dtype, shape, root and
// reduction; otherwise all ranks get kMismatch. Collectives without a `name` match in the order of
// the calls, separately for each method. Collectives with a name match by that name, so the ranks
// may start them in any order and from any thread. A name can be reused once its operation has
// finished. Small operations that are pending at the same time are fused.
//
// Each operation has a blocking form, and an asynchronous form whose Work reports all errors. No
// call waits forever: the death of a rank fails the operations of the other ranks, and so does a
// rank that is later than the timeout.
//
// Ranks in arguments are ranks of this group. An output needs the dtype of the input and the stated
// number of elements, but may have any shape. Unless noted, it must not overlap the input.
class HORA_ABI_TAG Communicator {
 public:
  // Joins the job that horarun, torchrun, mpirun or srun has started, or that RANK, WORLD_SIZE,
  // MASTER_ADDR and MASTER_PORT describe, and returns the group of all its ranks. Without a
  // launcher, the job has one rank. Blocks until all ranks have joined, for at most
  // HORA_START_TIMEOUT_SECONDS. A process may call Init again once it has left all groups.
  //
  // After Python's hora.init(), each call returns a new group of the ranks of Python's job.
  static Result<Communicator> Init() { return Join(nullptr, UncaughtExceptions); }
  // Forms a job from `options` alone, and ignores the variables of launchers. A process may be in
  // several such jobs, beside that of its launcher.
  static Result<Communicator> Init(const InitOptions& options) {
    return Join(&options, UncaughtExceptions);
  }
  // Returns a random key for InitOptions.
  static std::string NewKey();

  Communicator(const Communicator&) = default;
  Communicator& operator=(const Communicator&) = default;

  int rank() const;
  int size() const;
  int local_rank() const;  // among the group's ranks on this host
  int local_size() const;

  // Returns the group of the ranks that pass the same `color`, in their present order. Collective.
  // A negative color forms a group too, unlike in MPI and NCCL.
  // The new group inherits the timeout, and is otherwise independent of this one.
  Result<Communicator> Split(int color) const;

  // Sets how long this rank waits for another rank before an operation fails with kStalled. The
  // default is HORA_STALL_ABORT_SECONDS. `timeout` must be positive.
  Status SetTimeout(std::chrono::milliseconds timeout) const;
  // Fails the group's pending and future operations on all ranks, with kPeerFailed and `reason`.
  void Abort(std::string_view reason) const;
  // Leaves the group now. Pending operations get a few seconds to finish, and later ones fail with
  // kShutDown. A process that exits without leaving, as std::exit does, counts as failed.
  Status Shutdown() const;

  // Gives every rank the element-wise reduction of all inputs. `output` may be `input`.
  Status Allreduce(const ConstBuffer& input, const Buffer& output, ReduceOp op = ReduceOp::kSum,
                   std::string_view name = {}) const;
  Work AllreduceAsync(const ConstBuffer& input, const Buffer& output, ReduceOp op = ReduceOp::kSum,
                      std::string_view name = {}) const;
  // Reduces `data` in place.
  Status Allreduce(const Buffer& data, ReduceOp op = ReduceOp::kSum,
                   std::string_view name = {}) const {
    return Allreduce(data, data, op, name);
  }
  Work AllreduceAsync(const Buffer& data, ReduceOp op = ReduceOp::kSum,
                      std::string_view name = {}) const {
    return AllreduceAsync(data, data, op, name);
  }

  // Like Allreduce, but only `root` uses its output.
  Status Reduce(const ConstBuffer& input, const Buffer& output, int root,
                ReduceOp op = ReduceOp::kSum, std::string_view name = {}) const;
  Work ReduceAsync(const ConstBuffer& input, const Buffer& output, int root,
                   ReduceOp op = ReduceOp::kSum, std::string_view name = {}) const;

  // Reduces the inputs, and gives each rank its consecutive share of the rows. If the rows cannot
  // be divided evenly, the first ranks get one more.
  Status ReduceScatter(const ConstBuffer& input, const Buffer& output, ReduceOp op = ReduceOp::kSum,
                       std::string_view name = {}) const;
  Work ReduceScatterAsync(const ConstBuffer& input, const Buffer& output,
                          ReduceOp op = ReduceOp::kSum, std::string_view name = {}) const;

  // Copies the `data` of `root` to the other ranks.
  Status Broadcast(const Buffer& data, int root, std::string_view name = {}) const;
  Work BroadcastAsync(const Buffer& data, int root, std::string_view name = {}) const;

  // Gives every rank the concatenation of all inputs, in rank order. `input` may be this rank's
  // part of `output`. If another rank sends an unexpected number of rows, this rank gets
  // kInvalidArgument; that holds for Gather, Scatter and Alltoall too.
  Status Allgather(const ConstBuffer& input, const Buffer& output,
                   std::string_view name = {}) const;
  Work AllgatherAsync(const ConstBuffer& input, const Buffer& output,
                      std::string_view name = {}) const;
  // Like Allgather, but the input of rank i has rows[i] rows.
  Status Allgatherv(const ConstBuffer& input, const Buffer& output,
                    const std::vector<std::int64_t>& rows, std::string_view name = {}) const;
  Work AllgathervAsync(const ConstBuffer& input, const Buffer& output,
                       const std::vector<std::int64_t>& rows, std::string_view name = {}) const;

  // Gives `root` the concatenation of all inputs. Only `root` uses its output.
  Status Gather(const ConstBuffer& input, const Buffer& output, int root,
                std::string_view name = {}) const;
  Work GatherAsync(const ConstBuffer& input, const Buffer& output, int root,
                   std::string_view name = {}) const;

  // Gives rank i the i-th of size() equal parts of the input of `root`. Only `root` uses its input.
  Status Scatter(const ConstBuffer& input, const Buffer& output, int root,
                 std::string_view name = {}) const;
  Work ScatterAsync(const ConstBuffer& input, const Buffer& output, int root,
                    std::string_view name = {}) const;

  // Divides the rows of `input` into size() equal parts, and sends the i-th part to rank i. The
  // output is the concatenation of the received parts, in rank order.
  Status Alltoall(const ConstBuffer& input, const Buffer& output, std::string_view name = {}) const;
  Work AlltoallAsync(const ConstBuffer& input, const Buffer& output,
                     std::string_view name = {}) const;
  // Like Alltoall, but sends send_rows[i] rows to rank i, and receives receive_rows[i] rows from
  // it.
  Status Alltoallv(const ConstBuffer& input, const Buffer& output,
                   const std::vector<std::int64_t>& send_rows,
                   const std::vector<std::int64_t>& receive_rows, std::string_view name = {}) const;
  Work AlltoallvAsync(const ConstBuffer& input, const Buffer& output,
                      const std::vector<std::int64_t>& send_rows,
                      const std::vector<std::int64_t>& receive_rows,
                      std::string_view name = {}) const;

  // Finishes once every rank has started the barrier.
  Status Barrier(std::string_view name = {}) const;
  Work BarrierAsync(std::string_view name = {}) const;

  // Transfer a message between two ranks. The n-th send with a tag matches the n-th receive with
  // that tag, and both need the same number of bytes. Tags must not be negative. A send may block
  // until the peer has started its receive. A send to the own rank copies the data and never
  // blocks.
  Status Send(const ConstBuffer& data, int to, int tag = 0) const;
  Work SendAsync(const ConstBuffer& data, int to, int tag = 0) const;
  Status Receive(const Buffer& data, int from, int tag = 0) const;
  Work ReceiveAsync(const Buffer& data, int from, int tag = 0) const;

  // A temporary container would be destroyed while an asynchronous operation still uses it. Keep it
  // in a variable until Wait has returned, or call the blocking form.
#define HORA_REJECT_TEMPORARY(Method, ...) \
  template <TemporaryContainer T>          \
  Work Method(T&& temporary_is_destroyed_too_early, __VA_ARGS__) const = delete
  HORA_REJECT_TEMPORARY(AllreduceAsync, const Buffer&, ReduceOp = {}, std::string_view = {});
  HORA_REJECT_TEMPORARY(AllreduceAsync, ReduceOp = {}, std::string_view = {});
  HORA_REJECT_TEMPORARY(ReduceAsync, const Buffer&, int, ReduceOp = {}, std::string_view = {});
  HORA_REJECT_TEMPORARY(ReduceScatterAsync, const Buffer&, ReduceOp = {}, std::string_view = {});
  HORA_REJECT_TEMPORARY(BroadcastAsync, int, std::string_view = {});
  HORA_REJECT_TEMPORARY(AllgatherAsync, const Buffer&, std::string_view = {});
  HORA_REJECT_TEMPORARY(AllgathervAsync, const Buffer&, const std::vector<std::int64_t>&,
                        std::string_view = {});
  HORA_REJECT_TEMPORARY(GatherAsync, const Buffer&, int, std::string_view = {});
  HORA_REJECT_TEMPORARY(ScatterAsync, const Buffer&, int, std::string_view = {});
  HORA_REJECT_TEMPORARY(AlltoallAsync, const Buffer&, std::string_view = {});
  HORA_REJECT_TEMPORARY(AlltoallvAsync, const Buffer&, const std::vector<std::int64_t>&,
                        const std::vector<std::int64_t>&, std::string_view = {});
  HORA_REJECT_TEMPORARY(SendAsync, int, int = 0);
  HORA_REJECT_TEMPORARY(ReceiveAsync, int, int = 0);
#undef HORA_REJECT_TEMPORARY

 private:
  explicit Communicator(std::shared_ptr<api::Group> group);
  // The library of a wheel has its own C++ runtime, which does not see the program's exceptions.
  static Result<Communicator> Join(const InitOptions* options, int (*uncaught_exceptions)());
  static int UncaughtExceptions() { return std::uncaught_exceptions(); }

  std::shared_ptr<api::Group> group_;
};

}  // namespace hora::HORA_API_NAMESPACE
