// Example: the groups P = {0, 1} and Q = {0, 1, 2} each have an operation ready. If rank 0 launched
// P and then Q, and rank 1 launched Q and then P, each GPU would wait for the other forever.
//
//   1. Each group runs a barrier, and its ranks then try to take their GPUs' locks. Suppose that P
//      gets the lock of rank 0, and Q those of ranks 1 and 2.
//   2. P has the higher priority, so it waits briefly for the lock of rank 1. Q does not wait.
//   3. Each group votes with an allreduce. Q lacks rank 0, so it releases its locks.
//   4. P gets the lock of rank 1, wins its vote, launches and releases. Q succeeds in a later
//      attempt.
//
// Both ranks have launched P before Q. If the wait of P times out instead, it also loses its vote
// and tries again. No group holds a lock while it waits without a deadline for another lock.
#include "hora/collectives/nccl/launch_order.h"

#include <chrono>
#include <span>
#include <utility>
#include <vector>

#include "hora/base/format.h"
#include "hora/base/handoff.h"
#include "hora/base/logging.h"

namespace hora {
namespace {

// The longest wait for a lock within one attempt.
constexpr Duration kLockAttemptTimeout = std::chrono::milliseconds(10);
constexpr Duration kLockWarningDelay = std::chrono::seconds(10);

Result<std::int64_t> MaxOverRanks(CollectiveBackend& host, int size, std::int64_t value) {
  const std::span<std::byte> bytes = std::as_writable_bytes(std::span(&value, 1));
  CollectiveCall call{
      .params = {.kind = OpKind::kAllreduce, .dtype = DType::kInt64, .shape = Shape{1}},
      .size = size,
      .bytes_per_rank = {bytes.size()}};
  call.params.reduce_op = ReduceOp::kMax;
  call.inputs.emplace_back(std::vector{bytes});
  call.outputs.emplace_back(std::vector{bytes});
  if (Status status = host.Execute(call); !status.ok()) return Fail(std::move(status));
  return value;
}

// The outcome of one attempt, which is equal on all ranks.
struct LockAttempt {
  LaunchLock::State state;
  int rank;  // a group rank whose lock has that state
};

// Leaves the lock held if and only if the state is kAvailable.
Result<LockAttempt> AttemptOnAllRanks(LaunchLock& lock, DeviceRuntime& runtime,
                                      CollectiveBackend& host, const LaunchGroup& group) {
  if (Status status = lock.AwaitAvailable(runtime, Now() + kLockAttemptTimeout); !status.ok()) {
    return Fail(std::move(status));
  }
  // A barrier. A late rank may be waiting for a launch that a held lock would block.
  if (auto arrived = MaxOverRanks(host, group.size, 0); !arrived) return Fail(arrived.error());
  const LaunchLock::State own = lock.Acquire(group.priority, Now() + kLockAttemptTimeout);
  const Result<std::int64_t> worst =
      MaxOverRanks(host, group.size, static_cast<std::int64_t>(own) * group.size + group.rank);
  const bool succeeded = worst && *worst < group.size;
  if (own == LaunchLock::State::kAvailable && !succeeded) lock.Release(nullptr);
  if (!worst) return Fail(worst.error());
  return LockAttempt{static_cast<LaunchLock::State>(*worst / group.size),
                     static_cast<int>(*worst % group.size)};
}

std::string DescribeLockWait(const LaunchGroup& group, const LockAttempt& attempt,
                             Duration waited) {
  const char* const cause =
      attempt.state == LaunchLock::State::kHeld
          ? "another group is still launching an operation. Check the errors of that group"
          : "an operation of PyTorch's NCCL backend has not completed. Make hora's and "
            "torch.distributed's calls in the same order on all ranks, and start a send and its "
            "recv both before or both after hora's operation. Or set HORA_GPU_BACKEND=staged";
  return fmt::format("{} has waited {:.3g} s to launch an NCCL operation: on rank {}, {}",
                     group.name, Seconds(waited), group.global_ranks.Of(attempt.rank), cause);
}

}  // namespace

Status AcquireOnAllRanks(LaunchLock& lock, DeviceRuntime& runtime, CollectiveBackend& host,
                         const LaunchGroup& group) {
  const TimePoint began = Now();
  bool should_warn = group.rank == 0;
  while (true) {
    const Result<LockAttempt> attempt = AttemptOnAllRanks(lock, runtime, host, group);
    if (!attempt) return attempt.error();
    if (attempt->state == LaunchLock::State::kAvailable) return Status::Ok();
    const Duration waited = Now() - began;
    if (waited >= group.timeout) {
      return Error(StatusCode::kStalled, "timed out: {}",
                   DescribeLockWait(group, *attempt, waited));
    }
    if (waited >= kLockWarningDelay && std::exchange(should_warn, false)) {
      Log(LogLevel::kWarning, group.global_ranks.Of(0), DescribeLockWait(group, *attempt, waited));
    }
    HandOffIfDue();
    if (!group.preemption.yield) continue;
    if (Status status = group.preemption.yield(); !status.ok()) return status;
  }
}

}  // namespace hora
