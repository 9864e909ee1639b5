// Overlapping allreduces of GPU tensors, on NCCL within each host and staged between hosts.
#pragma once

#include <cstddef>
#include <deque>
#include <functional>
#include <memory>
#include <vector>

#include "hora/collectives/hierarchical/hierarchical_backend.h"
#include "hora/collectives/staged/device_pipeline.h"
#include "hora/collectives/staged/staged_backend.h"

namespace hora {

// Runs the three stages of HierarchicalBackend's large allreduce, with the same results. Start
// launches the reducescatter, and AwaitOldest launches the allgather once the columns are staged.
//
// The ranks of a host must launch in one order, but timing decides whether a rank has the next call
// before the oldest is staged. While calls are in flight, the ranks therefore vote before each
// launch. If any of them has staged the oldest call, all finish that call first.
//
// Borrows the backends. Start and AwaitOldest wait for the other ranks of the host.
class ColumnPipeline final : public DevicePipeline {
 public:
  // Calls `launch` while the ranks of the host hold their launch locks. Calls `while_waiting`
  // between its attempts to get them.
  using WithLaunchLock =
      std::function<Status(bool is_reserved, const std::function<Status()>& while_waiting,
                           const std::function<Status()>& launch)>;

  // The backends of the ranks on this host.
  struct Host {
    int size = 1;
    CollectiveBackend* device = nullptr;  // `inside` of the hierarchy
    CollectiveBackend* memory = nullptr;  // for the votes
    WithLaunchLock with_launch_lock;
  };

  // `columns` are the backends `across` of the hierarchy. Their inner backends need a pipeline.
  ColumnPipeline(const HierarchicalBackend& hierarchy, Host host,
                 std::vector<StagedBackend*> columns, DeviceRuntime& runtime)
      : hierarchy_(hierarchy),
        host_(std::move(host)),
        columns_(std::move(columns)),
        runtime_(runtime) {}

  bool CanStart(const CollectiveCall& call) const override;
  Status Start(CollectiveCall call, Prerequisites prerequisites) override;
  Result<bool> AwaitOldest(const std::function<bool()>& should_return) override;
  void Cancel() override;

 private:
  // A call between its two launches.
  struct Scattered {
    CollectiveCall gather;
    std::vector<StagedBackend*> columns;  // those that have a part of the call
    bool is_reserved = false;
  };

  // Returns whether any rank of the host has staged the oldest call.
  Result<bool> Vote(bool has_staged);
  Result<bool> AwaitStaging(const std::function<bool()>& should_return);
  Status GatherOldest();
  Status Launch(CollectiveCall& call, bool is_reserved);
  Status AdvanceColumns();  // does not wait

  const HierarchicalBackend& hierarchy_;
  const Host host_;
  const std::vector<StagedBackend*> columns_;
  DeviceRuntime& runtime_;
  std::deque<Scattered> scattered_;  // oldest first
  std::size_t gathered_ = 0;         // calls that AwaitOldest has yet to report
};

}  // namespace hora
