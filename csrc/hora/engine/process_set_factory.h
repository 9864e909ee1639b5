// Builds the stages of a process set (control plane, negotiator, backends) from its options.
#pragma once

#include <memory>

#include "hora/base/wait.h"
#include "hora/collectives/collective_backend.h"
#include "hora/collectives/preemption.h"
#include "hora/engine/control_plane.h"
#include "hora/engine/lanes/device_lane.h"
#include "hora/engine/lanes/executor.h"
#include "hora/engine/process_set_options.h"
#include "hora/negotiation/negotiator.h"
#include "hora/shm/board.h"

namespace hora {

// Creates the links to this rank's control tree neighbors. Takes ownership of the control channels
// of options.network.
ControlPlane Connect(const ProcessSetOptions& options);

NegotiatorOptions MakeNegotiatorOptions(const ProcessSetOptions& options);
ExecutorOptions MakeExecutorOptions(const ProcessSetOptions& options, Lane lane,
                                    std::shared_ptr<ErrorFeedbackStore> residuals);

// Creates a lane's host-memory backend for the set. Takes the lane's channels from options.network.
std::unique_ptr<CollectiveBackend> MakeBackend(const ProcessSetOptions& options, Lane lane,
                                               const WaitPolicy& wait,
                                               PreemptionHooks preemption = {});

// Creates the GPU side of the same lane. `host` is the result of MakeBackend.
std::unique_ptr<DeviceLane> MakeDeviceLane(const ProcessSetOptions& options, Lane lane,
                                           CollectiveBackend& host,
                                           PreemptionHooks preemption = {});

}  // namespace hora
