// Blocking waits for the messages of one endpoint.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <string_view>

#include "hora/base/shared_timeout.h"
#include "hora/base/status.h"
#include "hora/base/wait.h"
#include "hora/collectives/preemption.h"
#include "hora/net/transport/transport.h"
#include "hora/shm/doorbell.h"
#include "hora/tensor/rank_map.h"

namespace hora {

struct EndpointWaiterOptions {
  std::shared_ptr<Transport> transport;
  std::uint64_t context = 0;
  int rank = 0;
  RankMap peers;         // maps group ranks to the transport's peers
  RankMap global_ranks;  // for errors
  WaitPolicy wait;
  SharedTimeout timeout = std::chrono::seconds(300);  // maximum time without any progress
  std::function<Status()> abort_reason;  // non-OK once the group is aborted; may be empty
  PreemptionHooks preemption;            // may be empty
  // The waiting thread sleeps on this doorbell, which an abort and urgent work should ring too.
  std::shared_ptr<Doorbell> bell = std::make_shared<Doorbell>();
};

// Returns the error of a call that has lost its connection to the group rank `peer`. Waits briefly
// for the group's abort reason, which names the root cause, and prefers it.
Status ConnectionError(const EndpointWaiterOptions& options, std::string_view op_name, int peer,
                       const Status& cause);
// Returns the error of a call that has exchanged nothing with the group ranks `peers` for too long.
Status TransferTimeoutError(const EndpointWaiterOptions& options, std::string_view op_name,
                            const RankSet& peers);

// Returns a callback for an endpoint, which wakes the thread in AwaitEndpoint.
std::function<void()> WakeCallback(const EndpointWaiterOptions& options);

enum class WaitStep : std::uint8_t { kIdle, kProgress, kDone };

// Calls `step` until it returns kDone. Polls the transport as the wait policy allows, and then
// sleeps for at most `poll_interval`, unless `has_work` returns true. Yields to urgent work between
// steps. Fails with the abort reason, or with kTimeout and no message if the steps stay idle for
// the timeout.
Status AwaitEndpoint(const EndpointWaiterOptions& options, const std::function<bool()>& has_work,
                     const std::function<WaitStep()>& step,
                     Duration poll_interval = Duration::max());

}  // namespace hora
