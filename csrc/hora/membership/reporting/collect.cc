#include "hora/membership/reporting/collect.h"

#include <poll.h>

#include <algorithm>
#include <utility>

#include "hora/base/cancellation.h"
#include "hora/base/format.h"
#include "hora/membership/reporting/report_service.h"
#include "hora/membership/reporting/report_socket.h"
#include "hora/net/socket/io.h"

namespace hora {
namespace {

using std::chrono::milliseconds;

// The time that a rank gets to accept a connection before the next rank is asked too.
constexpr Duration kAcceptTimeout = milliseconds(100);
// A rank that has accepted the request replies at its timeout with the reports that it has. A
// reply for many ranks, or on a busy host, is later by an amount that no share of the timeout
// covers.
constexpr Duration kLateReplyTimeout = std::chrono::seconds(10);

// Returns the first reply, or the states of the ranks if none replies.
Result<std::vector<CollectedReport>> AskAnyRank(const std::vector<std::string>& names,
                                                ReportRequest request, Duration timeout) {
  const TimePoint deadline = Now() + timeout;
  std::vector<ReportCall> calls;
  TimePoint next_call_at = Now();
  while (true) {
    if (Status status = CheckCancelled(); !status.ok()) return Fail(std::move(status));
    std::vector<pollfd> entries;
    bool is_accepted = false;
    for (ReportCall& call : calls) {
      call.Advance();
      if (call.state() == ReportState::kOk) return std::move(call.reports());
      if (call.has_other_version()) {
        return Fail(Status(StatusCode::kMismatch,
                           "the job runs another version of hora. Use the `hora` command of the "
                           "job's Python environment"));
      }
      if (call.is_done()) continue;
      entries.push_back(call.poll_entry());
      is_accepted |= call.is_accepted();
    }
    const TimePoint end = is_accepted ? deadline + kLateReplyTimeout : deadline;
    if (Now() >= end) break;
    const bool may_call = !is_accepted && calls.size() < names.size();
    if (may_call && (entries.empty() || Now() >= next_call_at)) {
      // The rest of the time is for the reply.
      request.timeout = std::chrono::ceil<milliseconds>((deadline - Now()) * 9 / 10);
      calls.emplace_back(names[calls.size()], request);
      next_call_at = Now() + kAcceptTimeout;
      continue;
    }
    if (entries.empty()) break;
    const TimePoint wake_at = may_call ? std::min(next_call_at, end) : end;
    poll(entries.data(), entries.size(), PollTimeoutMs(NextCancellationCheck(wake_at)));
  }
  std::vector<CollectedReport> states(names.size(),
                                      {.rank = -1, .state = ReportState::kUnresponsive});
  for (std::size_t i = 0; i < calls.size(); ++i) states[i].state = calls[i].state();
  return states;
}

Result<std::vector<CollectedReport>> AskOwnJob(ReportRequest request, Duration timeout) {
  const std::vector<std::string> names = ReportService::SocketNamesOfOwnJob();
  if (names.empty()) {
    return Fail(Status(StatusCode::kNotInitialized, "this process is not a rank of a running job"));
  }
  Result<std::vector<CollectedReport>> reports = AskAnyRank(names, std::move(request), timeout);
  if (!reports || reports->empty() || reports->front().rank >= 0) return reports;
  return Fail(Status(StatusCode::kTimeout, "no rank of this host has answered the status request"));
}

}  // namespace

Result<std::vector<CollectedReport>> CollectReports(const std::vector<std::string>& socket_names,
                                                    const CollectOptions& options) {
  return AskAnyRank(socket_names,
                    {.kind = ReportRequest::Kind::kJob, .with_stacks = options.with_stacks},
                    options.timeout);
}

Result<std::vector<CollectedReport>> CollectReports(const CollectOptions& options) {
  return AskOwnJob({.kind = ReportRequest::Kind::kJob, .with_stacks = options.with_stacks},
                   options.timeout);
}

Result<std::string> SetDefaultAt(int rank, std::string key, std::string value, Duration ttl,
                                 Duration timeout) {
  if (const std::size_t bytes = key.size() + value.size(); bytes > kMaxReportRequestBytes / 2) {
    return Fail(Error(StatusCode::kInvalidArgument,
                      "a key and its value have {} bytes; the limit is {}", bytes,
                      kMaxReportRequestBytes / 2));
  }
  Result<std::vector<CollectedReport>> reports =
      AskOwnJob({.kind = ReportRequest::Kind::kSetDefault,
                 .target = rank,
                 .ttl = std::chrono::ceil<milliseconds>(ttl),
                 .key = std::move(key),
                 .value = std::move(value)},
                timeout);
  if (!reports) return Fail(std::move(reports.error()));
  if (reports->size() == 1 && reports->front().state == ReportState::kOk) {
    return std::move(reports->front().json);
  }
  return Fail(Error(StatusCode::kTimeout, "rank {} has not answered the status request", rank));
}

}  // namespace hora
