// The thread that answers requests for the reports of a running job.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <list>
#include <map>
#include <memory>
#include <string>
#include <vector>

#include "hora/base/clock.h"
#include "hora/base/result.h"
#include "hora/base/unique_fd.h"
#include "hora/membership/reporting/collection.h"
#include "hora/membership/reporting/report_message.h"
#include "hora/membership/reporting/report_socket.h"
#include "hora/membership/reporting/reporting_job.h"
#include "hora/net/network_thread.h"
#include "hora/net/transport/transport.h"

namespace hora {

// Both functions run on the service's thread, and must return within a fraction of a second.
struct ReportSource {
  std::function<std::string()> report;
  std::function<std::string()> stack;
};

// Owns a Unix socket, a context of the transport, and one thread, which sleeps until a request
// arrives. Requests that arrive at about the same time share one Collection. A failure of the
// service never fails the job. Only the owner may call its methods.
class ReportService {
 public:
  // Fails with kResource if the socket or the thread is unavailable.
  static Result<std::unique_ptr<ReportService>> Start(ReportingJob job, ReportSource source);
  ~ReportService();  // joins the thread

  // Returns the socket names of this host's ranks in the largest job of this process, or nothing if
  // no service is running. Thread-safe.
  static std::vector<std::string> SocketNamesOfOwnJob();

  // Async-signal-safe. The child must neither use nor destroy the service.
  void CloseInForkedChild() noexcept;

 private:
  // Sends the reply to a Unix socket or to another host.
  using Responder = std::function<void(std::vector<CollectedReport>)>;
  struct Waiter {
    TimePoint deadline;
    Responder respond;
  };
  struct SharedCollection {
    std::unique_ptr<Collection> collection;
    std::list<Waiter> waiters{};
  };
  struct PendingSend {
    std::vector<std::byte> bytes;
    TimePoint deadline;
    std::uint64_t operation = 0;  // for a request, the id of its collection
  };
  struct StoredValue {
    std::string value;
    TimePoint expiry;
  };

  ReportService(ReportingJob job, ReportSource source, UniqueFd listener);

  // These methods run on the thread.
  void Run();
  void Sleep();
  void ServeSockets();
  void ServeTransport();
  void AdvanceCollections();
  void FlushSends();  // also withdraws those that have expired
  void Handle(ReportRequest request, Responder respond);
  CollectedReport Answer(const ReportRequest& request);
  void Send(int peer, PendingSend message);

  const ReportingJob job_;
  const ReportSource source_;
  const UniqueFd listener_;
  TimePoint accept_after_{};
  std::list<ReportConnection> connections_;
  std::uint64_t last_id_ = 0;  // of collections and sends
  std::map<std::uint64_t, SharedCollection> collections_;
  std::map<std::uint64_t, PendingSend> sends_;
  std::map<std::string, StoredValue> values_;
  NetworkThread thread_;
  std::unique_ptr<Endpoint> endpoint_;  // uses sends_ and thread_; null on a single host
  std::atomic<bool> has_started_{false};
};

}  // namespace hora
