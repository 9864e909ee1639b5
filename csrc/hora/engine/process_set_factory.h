// Builds the stages of a process set (control plane, negotiator, backends) from its options.
#pragma once

#include <memory>

#include "hora/base/wait.h"
#include "hora/collectives/preemption.h"
#include "hora/engine/control_plane.h"
#include "hora/engine/lanes/call_path.h"
#include "hora/engine/lanes/executor.h"
#include "hora/engine/resources/process_set_options.h"
#include "hora/negotiation/negotiator.h"
#include "hora/observe/time_account.h"
#include "hora/shm/board.h"

namespace hora {

// Creates the links to this rank's control tree neighbors.
ControlPlane Connect(const ProcessSetOptions& options);

NegotiatorOptions MakeNegotiatorOptions(const ProcessSetOptions& options);

// Creates a lane's executor with its backends. Only the bulk lane has a GPU side.
std::unique_ptr<Executor> MakeExecutor(const ProcessSetOptions& options, Lane lane,
                                       const WaitPolicy& wait, TensorQueue& queue,
                                       std::shared_ptr<ErrorFeedbackStore> residuals,
                                       const PreemptionHooks& preemption = {});

std::unique_ptr<CallPath> MakeCallPath(const ProcessSetOptions& options, TensorQueue& queue,
                                       GroupAccount& account);

}  // namespace hora
