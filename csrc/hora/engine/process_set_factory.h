// Builds the stages of a process set (control plane, negotiator, backends) from its options.
#pragma once

#include <memory>

#include "hora/base/wait.h"
#include "hora/collectives/collective_backend.h"
#include "hora/collectives/preemption.h"
#include "hora/engine/control_plane.h"
#include "hora/engine/lanes/call_path.h"
#include "hora/engine/lanes/device_lane.h"
#include "hora/engine/lanes/executor.h"
#include "hora/engine/resources/process_set_options.h"
#include "hora/negotiation/negotiator.h"
#include "hora/observe/time_account.h"
#include "hora/shm/board.h"

namespace hora {

// Creates the links to this rank's control tree neighbors.
ControlPlane Connect(const ProcessSetOptions& options);

NegotiatorOptions MakeNegotiatorOptions(const ProcessSetOptions& options);
ExecutorOptions MakeExecutorOptions(const ProcessSetOptions& options, Lane lane,
                                    std::shared_ptr<ErrorFeedbackStore> residuals);

// Creates a lane's host-memory backend for the set.
std::unique_ptr<CollectiveBackend> MakeBackend(const ProcessSetOptions& options, Lane lane,
                                               const WaitPolicy& wait,
                                               PreemptionHooks preemption = {});

std::unique_ptr<CallPath> MakeCallPath(const ProcessSetOptions& options, TensorQueue& queue,
                                       GroupAccount& account);

// Creates the GPU side of the same lane. `host` is the result of MakeBackend.
std::unique_ptr<DeviceLane> MakeDeviceLane(const ProcessSetOptions& options, Lane lane,
                                           CollectiveBackend& host,
                                           PreemptionHooks preemption = {});

}  // namespace hora
