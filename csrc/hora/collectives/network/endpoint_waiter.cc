#include "hora/collectives/network/endpoint_waiter.h"

#include <algorithm>
#include <optional>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/stop_detection.h"
#include "hora/collectives/abort_reason.h"
#include "hora/net/transport/thread_polling.h"

namespace hora {
namespace {

// Bounds the delay of an abort that does not ring the doorbell.
constexpr Duration kLongestSleep = std::chrono::milliseconds(100);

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

EndpointWaiter::EndpointWaiter(EndpointWaiterOptions options)
    : options_(std::move(options)),
      endpoint_(options_.transport->Open({.context = options_.context, .wake = [this] {
                                            Doorbell& bell = *options_.bell;
                                            if (bell.sleepers(Sleep::kWaiting) != 0) bell.Wake();
                                          }})) {}

Status EndpointWaiter::Await(const std::function<Step()>& step) {
  const ThreadPolling polling(options_.transport.get());
  // The phases of the wait, which restart whenever there is progress.
  SpinBackoff spin(options_.wait);
  std::optional<YieldBackoff> backoff;
  TimePoint deadline = TimePoint::max();  // set when the steps become idle
  for (bool is_active = false;; is_active = options_.transport->Progress()) {
    const Step outcome = step();
    // Yield even if the wait is over. A rank that always lags would otherwise never yield.
    if (IsPreempted()) {
      if (Status status = options_.preemption.yield(); !status.ok()) return status;
      is_active = true;
    }
    if (outcome == Step::kDone) return Status::Ok();
    if (Status status = AbortReason(); !status.ok()) return status;
    if (outcome == Step::kProgress) {
      deadline = TimePoint::max();
    } else if (!is_active && spin.Take()) {
      continue;
    } else {
      const TimePoint now = Now();
      if (WasStopped(deadline, now)) deadline = TimePoint::max();
      deadline = std::min(deadline, now + Duration(options_.timeout));
      if (now >= deadline) return Status(StatusCode::kTimeout, "");
      if (!is_active) {
        if (!backoff) backoff.emplace(options_.wait, now, WaitLimits::OfThisThread());
        if (!backoff->Take(now)) SleepUntil(std::min(deadline, now + kLongestSleep));
        continue;
      }
    }
    spin = SpinBackoff(options_.wait);
    backoff.reset();
  }
}

Status EndpointWaiter::AbortReason() const {
  return options_.abort_reason ? options_.abort_reason() : Status::Ok();
}

bool EndpointWaiter::IsPreempted() const {
  return options_.preemption.requested && options_.preemption.requested();
}

void EndpointWaiter::SleepUntil(TimePoint deadline) {
  const ThreadPolling::Pause pause;
  const auto must_wake = [&] {
    return endpoint_->has_completions() || IsPreempted() || !AbortReason().ok();
  };
  options_.bell->SleepUnless(must_wake, Sleep::kWaiting, deadline);
}

}  // namespace hora
