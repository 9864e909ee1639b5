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

// Owns the endpoint. Not thread-safe.
class EndpointWaiter {
 public:
  enum class Step : std::uint8_t { kIdle, kProgress, kDone };

  explicit EndpointWaiter(EndpointWaiterOptions options);

  Endpoint& endpoint() { return *endpoint_; }
  const EndpointWaiterOptions& options() const { return options_; }

  // Polls the transport and calls `step` until it returns kDone. Spins, yields, and then sleeps
  // until the endpoint has a completion. Yields to urgent work between steps. Fails with the abort
  // reason, or with kTimeout and no message if the steps stay idle for the timeout.
  Status Await(const std::function<Step()>& step);

 private:
  Status AbortReason() const;
  bool IsPreempted() const;
  void SleepUntil(TimePoint deadline);

  const EndpointWaiterOptions options_;
  const std::unique_ptr<Endpoint> endpoint_;
};

}  // namespace hora
