// Both ends of the Unix socket on which a rank answers requests from its own host.
//
// A connection carries one exchange. The server sends kReportProtocolVersion, the client a request,
// and the server the reply. The end of the stream delimits both messages. Each end rejects a peer
// that runs as another user.
#pragma once

#include <poll.h>

#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/membership/reporting/report_message.h"

namespace hora {

// Returns the abstract name, "hora-status.UID.JOB.SIZE.RANK.PID". `hora status` finds the jobs of a
// user by reading these names in /proc/net/unix.
std::string ReportSocketName(std::uint32_t job, int size, int global_rank, int pid);
Result<UniqueFd> ListenForReportRequests(const std::string& name);

// The client's end. No call blocks. Not thread-safe.
class ReportCall {
 public:
  // Connects and sends the request.
  ReportCall(const std::string& name, const ReportRequest& request);

  // Reads what has arrived. Call it when poll_entry() is ready.
  void Advance();
  pollfd poll_entry() const { return {.fd = socket_.get(), .events = POLLIN, .revents = 0}; }

  bool is_done() const { return !socket_.valid(); }
  bool is_accepted() const { return !received_.empty(); }
  // kOk once the reply has arrived. Otherwise kStopped, kExited or kUnresponsive.
  ReportState state() const { return state_; }
  bool has_other_version() const { return is_accepted() && received_[0] != kReportProtocolVersion; }
  std::vector<CollectedReport>& reports() { return reports_; }

 private:
  void Finish(ReportState state);

  UniqueFd socket_;
  std::vector<std::byte> received_;
  ReportState state_ = ReportState::kUnresponsive;
  std::vector<CollectedReport> reports_;
};

// The server's end. It gives up on a client that does not send or read. No call blocks. Not
// thread-safe.
class ReportConnection {
 public:
  explicit ReportConnection(UniqueFd accepted);

  // Reads the request or writes the reply. Returns the request once, when it is complete.
  std::optional<ReportRequest> Advance();
  void Reply(std::vector<std::byte> reply);

  pollfd poll_entry() const;
  TimePoint deadline() const { return deadline_; }  // call Advance at this time too
  bool is_done() const { return !socket_.valid(); }

 private:
  enum class Phase : std::uint8_t { kReading, kWaiting, kWriting };

  void Close();

  UniqueFd socket_;
  Phase phase_ = Phase::kReading;
  TimePoint deadline_;
  std::vector<std::byte> bytes_;  // the request, and then the reply
  std::size_t sent_ = 0;
};

}  // namespace hora
