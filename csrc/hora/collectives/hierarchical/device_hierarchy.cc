#include "hora/collectives/hierarchical/device_hierarchy.h"

#include <utility>

#include "hora/collectives/hierarchical/partition.h"

namespace hora {
namespace {

// The staged backend already splits inter-host traffic. Splitting here would only add launches.
constexpr std::uint64_t kDeviceChunkBytes = 1u << 30;

}  // namespace

DeviceHierarchy::DeviceHierarchy(HostLayout layout, int rank,
                                 std::unique_ptr<CollectiveBackend> inside,
                                 HierarchicalBackend::Backends across, CollectiveBackend& whole)
    : is_multi_host_(layout.hosts() > 1),
      inside_(*inside),
      hierarchical_(std::move(layout), rank, std::move(inside), std::move(across),
                    kDeviceChunkBytes),
      whole_(whole) {}

bool DeviceHierarchy::RunsHierarchically(const CollectiveCall& call) const {
  switch (call.params.kind) {
    case OpKind::kAllgather:
    case OpKind::kBroadcast:
      return true;
    case OpKind::kAllreduce: {
      if (call.params.reduce_op == ReduceOp::kAdasum || NeedsExactReduction(call)) return false;
      CollectiveCall inside = MakeSubCall(call, OpKind::kAllreduce, 1);
      CollectiveCall across = MakeSubCall(call, OpKind::kAllreduce, 1);
      DistributeScaling(call, inside, across);
      // A single host reduces in one stage, which applies all scale factors.
      return inside_.Supports(is_multi_host_ ? inside.params : call.params);
    }
    default:
      return false;
  }
}

Status DeviceHierarchy::Execute(CollectiveCall& call) {
  return RunsHierarchically(call) ? hierarchical_.Execute(call) : whole_.Execute(call);
}

}  // namespace hora
