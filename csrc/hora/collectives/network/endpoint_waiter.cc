#include "hora/collectives/network/endpoint_waiter.h"

#include <algorithm>
#include <optional>

#include "hora/base/format.h"
#include "hora/base/handoff.h"
#include "hora/base/stop_detection.h"
#include "hora/collectives/abort_reason.h"
#include "hora/net/transport/thread_polling.h"

namespace hora {
namespace {

// Bounds the delay of an abort that does not ring the doorbell.
constexpr Duration kLongestSleep = std::chrono::milliseconds(100);

Status AbortReason(const EndpointWaiterOptions& options) {
  return options.abort_reason ? options.abort_reason() : Status::Ok();
}

bool IsPreempted(const EndpointWaiterOptions& options) {
  return options.preemption.requested && options.preemption.requested();
}

void SleepUntil(const EndpointWaiterOptions& options, const std::function<bool()>& has_work,
                TimePoint deadline) {
  const ThreadPolling::Pause pause;
  const auto must_wake = [&] {
    return has_work() || IsPreempted(options) || !AbortReason(options).ok();
  };
  options.bell->SleepUnless(must_wake, Sleep::kWaiting, NextHandoff(deadline));
}

}  // namespace

Status ConnectionError(const EndpointWaiterOptions& options, std::string_view op_name, int peer,
                       const Status& cause) {
  const ThreadPolling::Pause pause;
  if (Status reason = WaitForAbortReason(options.abort_reason); !reason.ok()) return reason;
  const int global_peer = options.global_ranks.Of(peer);
  return Error(StatusCode::kPeerFailed,
               "{}: rank {} has lost its connection with rank {}: {}. Check the logs and the host "
               "of the second rank",
               op_name, options.global_ranks.Of(options.rank), global_peer, cause.message())
      .WithReason(cause.reason(), RankSet::Of(global_peer));
}

Status TransferTimeoutError(const EndpointWaiterOptions& options, std::string_view op_name,
                            const RankSet& peers) {
  return Error(StatusCode::kStalled,
               "{}: timed out: no data was transferred for {:.3g} s between rank {} and rank{} {}. "
               "Check what those ranks are doing, and the network between their hosts",
               op_name, options.timeout.seconds(), options.global_ranks.Of(options.rank),
               peers.count() == 1 ? "" : "s", options.global_ranks.Of(peers).ToString());
}

std::function<void()> WakeCallback(const EndpointWaiterOptions& options) {
  return [bell = options.bell] {
    if (bell->sleepers(Sleep::kWaiting) != 0) bell->Wake();
  };
}

Status AwaitEndpoint(const EndpointWaiterOptions& options, const std::function<bool()>& has_work,
                     const std::function<WaitStep()>& step, Duration poll_interval) {
  const Duration longest_sleep = std::min(poll_interval, kLongestSleep);
  const ThreadPolling polling(options.transport.get());
  const bool spins = !options.wait.SleepsAtOnce();
  // The phases of the wait, which restart whenever there is progress.
  SpinBackoff spin(options.wait);
  std::optional<YieldBackoff> backoff;
  TimePoint deadline = TimePoint::max();  // set when the steps become idle
  for (bool is_active = false;; is_active = spins && options.transport->Progress()) {
    const WaitStep outcome = step();
    // Yield even if the wait is over. A rank that always lags would otherwise never yield.
    if (IsPreempted(options)) {
      if (Status status = options.preemption.yield(); !status.ok()) return status;
      is_active = true;
    }
    if (outcome == WaitStep::kDone) return Status::Ok();
    if (Status status = AbortReason(options); !status.ok()) return status;
    if (outcome == WaitStep::kProgress) {
      deadline = TimePoint::max();
      HandOffIfDue();
    } else if (!is_active && spins && spin.Take()) {
      continue;
    } else {
      const TimePoint now = Now();
      if (NextHandoff(now) < now) HandOffIfDue();
      if (WasStopped(deadline, now)) deadline = TimePoint::max();
      deadline = std::min(deadline, now + Duration(options.timeout));
      if (now >= deadline) return Status(StatusCode::kTimeout, "");
      if (!is_active) {
        if (spins && !backoff) backoff.emplace(options.wait, now, WaitLimits::OfThisThread());
        if (!spins || !backoff->Take(now))
          SleepUntil(options, has_work, std::min(deadline, now + longest_sleep));
        continue;
      }
    }
    spin = SpinBackoff(options.wait);
    backoff.reset();
  }
}

}  // namespace hora
