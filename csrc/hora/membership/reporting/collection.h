// One request in progress: the questions to other ranks, and the reports that have arrived.
#pragma once

#include <poll.h>

#include <cstddef>
#include <functional>
#include <map>
#include <optional>
#include <vector>

#include "hora/base/clock.h"
#include "hora/membership/reporting/report_message.h"
#include "hora/membership/reporting/report_socket.h"
#include "hora/membership/reporting/reporting_job.h"

namespace hora {

// Asks the ranks of this host over their Unix sockets, and one rank of every other host over the
// transport. If that rank does not answer soon, asks up to three other ranks of its host, so that a
// stopped rank does not hide them. A kSetDefault request has one target, whose service may not have
// started yet, so every round repeats it. No call blocks. Not thread-safe.
class Collection {
 public:
  using Send = std::function<void(int peer, const ReportRequest& request)>;

  // `request` is of the kind kHost, kJob or kSetDefault. Replies carry its id. `job` must outlive
  // the collection.
  Collection(const ReportingJob& job, ReportRequest request, Send send);

  // Call when one of the poll entries is ready, and at deadline().
  void Advance();
  void AppendPollEntries(std::vector<pollfd>& entries) const;
  TimePoint deadline() const;

  void HandleReply(int peer, std::vector<CollectedReport> reports);
  // Records that the transport cannot deliver the request to `peer`.
  void HandleFailure(int peer, bool has_shut_down);

  const ReportRequest& request() const { return request_; }
  TimePoint start() const { return start_; }
  bool is_complete() const { return calls_.empty() && hosts_.empty() && !target_; }
  // Returns an entry for each requested rank, ordered by global rank.
  std::vector<CollectedReport> Reports() const;

 private:
  // A host that has not answered.
  struct PendingHost {
    std::vector<int> candidates;  // in the order in which they are asked
    std::size_t asked = 0;
    std::size_t failed = 0;
  };

  void Expect(int rank, ReportState state);
  void CallLocalRank(int rank);
  void AddHost(int host, std::vector<int> candidates);
  void AskTarget();
  void AskHosts();
  void Accept(int host, std::vector<CollectedReport> reports);

  const ReportingJob& job_;
  const ReportRequest request_;
  const Send send_;
  const TimePoint start_ = Now();
  const Duration round_interval_;
  std::size_t rounds_ = 0;                  // the rounds of requests that have begun
  std::map<int, CollectedReport> reports_;  // by global rank
  std::map<int, ReportCall> calls_;         // by rank
  std::map<int, PendingHost> hosts_;
  std::optional<int> target_;  // of a kSetDefault request, until it has answered or failed
};

}  // namespace hora
