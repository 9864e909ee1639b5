#include "hora/collectives/hierarchical/hierarchical_backend.h"

#include <algorithm>
#include <atomic>
#include <exception>
#include <thread>
#include <utility>

#include "hora/base/check.h"
#include "hora/base/format.h"
#include "hora/base/handoff.h"
#include "hora/base/service_thread.h"
#include "hora/base/wait.h"
#include "hora/collectives/check_call.h"
#include "hora/collectives/hierarchical/columns.h"
#include "hora/collectives/hierarchical/partition.h"
#include "hora/net/transport/thread_polling.h"

namespace hora {
namespace {

// The result is the same on all ranks of the call.
bool HasNoData(const CollectiveCall& call) {
  return std::ranges::all_of(call.bytes_per_rank, [](std::uint64_t bytes) { return bytes == 0; });
}

Status ExecuteWithoutThrowing(CollectiveBackend& backend, CollectiveCall& call) {
  try {
    return backend.Execute(call);
  } catch (const std::exception& failure) {
    return {StatusCode::kInternal, failure.what()};
  }
}

}  // namespace

bool NeedsExactReduction(const CollectiveCall& call) {
  if (!call.absent.empty()) return true;
  const ReduceOp op = call.params.reduce_op;
  const bool scales = call.params.prescale != 1.0 || call.params.postscale != 1.0;
  const DType dtype = ComponentOf(call.params.dtype);
  // Rounding a per-host sum costs half an ulp, which is acceptable. A scaled or multiplied
  // intermediate value may overflow or lose more.
  if (dtype == DType::kFloat16 || dtype == DType::kBFloat16) {
    if (op == ReduceOp::kMin || op == ReduceOp::kMax) return scales;
    return op == ReduceOp::kProduct;
  }
  if (IsInteger(dtype)) return op == ReduceOp::kAverage || scales;
  return !IsFloatingPoint(dtype) && dtype != DType::kBool;
}

HierarchicalBackend::HierarchicalBackend(HostLayout layout, int rank,
                                         std::unique_ptr<CollectiveBackend> inside, Backends across,
                                         std::shared_ptr<CollectiveBackend> whole, Scope scope)
    : layout_(std::move(layout)),
      rank_(rank),
      host_(layout_.host_of(rank)),
      local_(layout_.local_of(rank)),
      columns_(ColumnCount(layout_)),
      scope_(scope),
      inside_(std::move(inside)),
      across_(std::move(across)),
      whole_(std::move(whole)) {
  Check(inside_ != nullptr && whole_ != nullptr, "the backends are set");
  Check(across_.size() == ColumnsOf(local_, columns_).size(),
        "each column of the rank has an inter-host backend");
}

int HierarchicalBackend::ColumnsFor(std::uint64_t bytes) const {
  const bool is_large = bytes >= kMinColumnBytes * static_cast<std::uint64_t>(columns_);
  return is_large ? columns_ : layout_.columns();
}

std::vector<int> HierarchicalBackend::ColumnsOf(int local, int columns) const {
  return ColumnsOfLocalRank(local, local_size(), columns);
}

// A column does not depend on the others, so its thread ends even if another column has failed.
Status HierarchicalBackend::RunAcross(std::span<CollectiveCall> calls) {
  std::vector<std::size_t> used;
  for (std::size_t i = 0; i < calls.size(); ++i) {
    if (!HasNoData(calls[i])) used.push_back(i);
  }
  if (used.empty()) return Status::Ok();
  if (used.size() == 1) return across_[used[0]]->Execute(calls[used[0]]);
  const ThreadPolling::Pause pause;  // this thread does not poll while it joins the others
  std::vector<Status> statuses(calls.size());
  std::atomic<std::uint32_t> running(static_cast<std::uint32_t>(used.size() - 1));
  std::vector<std::jthread> threads;
  for (const std::size_t i : std::span(used).subspan(1)) {
    threads.push_back(
        StartServiceThread("hora-column", [&, i, is_background = IsBackgroundThread()] {
          if (is_background) MarkBackgroundThread();
          statuses[i] = ExecuteWithoutThrowing(*across_[i], calls[i]);
          if (running.fetch_sub(1) == 1) FutexWakeAll(running);
        }));
  }
  statuses[used[0]] = across_[used[0]]->Execute(calls[used[0]]);
  for (std::uint32_t count = running.load(); count != 0; count = running.load()) {
    FutexWait(running, count, NextHandoff(TimePoint::max()));
    HandOffIfDue();
  }
  threads.clear();
  const auto failed = std::ranges::find_if_not(statuses, &Status::ok);
  return failed == statuses.end() ? Status::Ok() : *failed;
}

void HierarchicalBackend::Retune(const Tuning& tuning) {
  inside_->Retune(tuning);
  for (const auto& column : across_) column->Retune(tuning);
  whole_->Retune(tuning);
  small_bytes_ = tuning.small_allreduce_bytes;
}

bool HierarchicalBackend::UsesColumns(const CollectiveCall& call) const {
  const OpParams& params = call.params;
  if (scope_ == Scope::kCompressedCalls && !params.compression.is_on()) return false;
  switch (params.kind) {
    case OpKind::kAllgather:
    case OpKind::kBroadcast:
      return true;
    case OpKind::kReducescatter:  // keeps its partial sums in host memory
      return params.device.type == DeviceType::kCpu && !NeedsExactReduction(call);
    case OpKind::kAllreduce: {
      if (params.is_adasum() || NeedsExactReduction(call)) return false;
      CollectiveCall inside = MakeSubCall(call, OpKind::kAllreduce, 1);
      CollectiveCall across = MakeSubCall(call, OpKind::kAllreduce, 1);
      DistributeScaling(call, inside, across);
      return inside_->Supports(inside.params);
    }
    case OpKind::kAlltoall:
    case OpKind::kBarrier:
    case OpKind::kJoin:
      break;
  }
  return false;
}

Status HierarchicalBackend::Execute(CollectiveCall& call) {
  if (failure_.ok()) failure_ = UsesColumns(call) ? RunInColumns(call) : whole_->Execute(call);
  return failure_;
}

// The stages within a host block, so calls that use the columns cannot overlap.
bool HierarchicalBackend::TryStart(const CollectiveCall& call) {
  return failure_.ok() && !UsesColumns(call) && whole_->TryStart(call);
}

Status HierarchicalBackend::RunInColumns(CollectiveCall& call) {
  CheckCall(call, rank_, layout_.size());
  switch (call.params.kind) {
    case OpKind::kAllreduce:
      return Allreduce(call);
    case OpKind::kReducescatter:
      return Reducescatter(call);
    case OpKind::kAllgather:
      return Allgather(call);
    case OpKind::kBroadcast:
      return Broadcast(call);
    case OpKind::kAlltoall:
    case OpKind::kBarrier:
    case OpKind::kJoin:
      break;  // see UsesColumns
  }
  return Error(StatusCode::kInternal, "{} cannot run in columns", ToString(call.params.kind));
}

}  // namespace hora
