#include "hora/membership/reporting/report_service.h"

#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <exception>
#include <optional>
#include <set>
#include <span>
#include <utility>

#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/base/logging.h"
#include "hora/base/mutex.h"
#include "hora/net/socket/io.h"

namespace hora {
namespace {

constexpr std::uint64_t kReportContext = HashCombine(0, "reports");
// A request may join a collection of this age.
constexpr Duration kMaxSharedCollectionAge = std::chrono::milliseconds(250);
constexpr Duration kAcceptBackoff = std::chrono::milliseconds(100);

// The jobs of the running services of this process.
struct ServedJobs {
  const pid_t pid = getpid();
  Mutex mutex;
  std::vector<const ReportingJob*> jobs HORA_GUARDED_BY(mutex);
};

// A forked child gets a new list, because it has neither the threads nor an unlocked mutex.
ServedJobs& OwnServedJobs() {
  static std::atomic<ServedJobs*> current{new ServedJobs};
  ServedJobs* served = current.load();
  if (served->pid == getpid()) return *served;
  auto fresh = std::make_unique<ServedJobs>();
  return current.compare_exchange_strong(served, fresh.get()) ? *fresh.release() : *served;
}

}  // namespace

ReportService::ReportService(ReportingJob job, ReportSource source, UniqueFd listener)
    : job_(std::move(job)), source_(std::move(source)), listener_(std::move(listener)) {}

Result<std::unique_ptr<ReportService>> ReportService::Start(ReportingJob job, ReportSource source) {
  Result<UniqueFd> listener = ListenForReportRequests(job.SocketNameOf(job.rank));
  if (!listener) return Fail(std::move(listener.error()));
  std::unique_ptr<ReportService> service(
      new ReportService(std::move(job), std::move(source), std::move(*listener)));
  ReportService* const self = service.get();
  if (Status status = self->thread_.Start("hora-reports", [self] { self->Run(); }); !status.ok()) {
    return Fail(std::move(status));
  }
  if (self->job_.layout.hosts() > 1) {
    self->endpoint_ = self->job_.transport->Open(
        {.context = kReportContext, .is_control = true, .receives_all = true, .wake = [self] {
           self->thread_.Wake();
         }});
  }
  self->has_started_.store(true);
  self->thread_.Wake();
  ServedJobs& served = OwnServedJobs();
  const MutexLock lock(served.mutex);
  served.jobs.push_back(&self->job_);
  return service;
}

ReportService::~ReportService() {
  thread_.Stop();
  ServedJobs& served = OwnServedJobs();
  const MutexLock lock(served.mutex);
  std::erase(served.jobs, &job_);
}

std::vector<std::string> ReportService::SocketNamesOfOwnJob() {
  ServedJobs& served = OwnServedJobs();
  const MutexLock lock(served.mutex);
  if (served.jobs.empty()) return {};
  const ReportingJob& job = **std::ranges::max_element(
      served.jobs, {}, [](const ReportingJob* each) { return each->layout.size(); });
  std::vector<std::string> names;
  for (const int rank : job.layout.ranks_of(job.host())) names.push_back(job.SocketNameOf(rank));
  return names;
}

void ReportService::CloseInForkedChild() noexcept {
  close(listener_.get());
  thread_.CloseInForkedChild();
}

void ReportService::Run() {
  while (!thread_.stopping() && !has_started_.load()) {
    if (AwaitSocket(thread_.wake_fd(), POLLIN, TimePoint::max())) thread_.ClearWake();
  }
  while (!thread_.stopping()) {
    try {
      ServeSockets();
      if (endpoint_ != nullptr) ServeTransport();
      AdvanceCollections();
      if (endpoint_ != nullptr) FlushSends();
      Sleep();
    } catch (const std::exception& failure) {  // out of memory
      collections_.clear();
      connections_.clear();
      Log(LogLevel::kWarning, job_.global_ranks.Of(job_.rank),
          fmt::format("cannot answer a status request: {}", failure.what()));
    }
  }
}

void ReportService::Sleep() {
  std::vector<pollfd> entries{{.fd = thread_.wake_fd(), .events = POLLIN, .revents = 0}};
  TimePoint deadline = accept_after_;
  if (Now() >= accept_after_) {
    deadline = TimePoint::max();
    entries.push_back({.fd = listener_.get(), .events = POLLIN, .revents = 0});
  }
  std::erase_if(connections_, [](const ReportConnection& each) { return each.is_done(); });
  for (const ReportConnection& connection : connections_) {
    entries.push_back(connection.poll_entry());
    deadline = std::min(deadline, connection.deadline());
  }
  for (const auto& [id, shared] : collections_) {
    shared.collection->AppendPollEntries(entries);
    deadline = std::min(deadline, shared.collection->deadline());
    for (const Waiter& waiter : shared.waiters) deadline = std::min(deadline, waiter.deadline);
  }
  for (const auto& [id, send] : sends_) deadline = std::min(deadline, send.deadline);
  poll(entries.data(), entries.size(), PollTimeoutMs(deadline));
  thread_.ClearWake();
}

void ReportService::ServeSockets() {
  while (Now() >= accept_after_) {
    UniqueFd accepted(accept4(listener_.get(), nullptr, nullptr, SOCK_CLOEXEC | SOCK_NONBLOCK));
    if (!accepted.valid()) {
      // Without a free descriptor, the listener would stay readable.
      if (errno != EAGAIN) accept_after_ = Now() + kAcceptBackoff;
      break;
    }
    connections_.emplace_back(std::move(accepted));
  }
  for (ReportConnection& connection : connections_) {
    std::optional<ReportRequest> request = connection.Advance();
    if (!request) continue;
    // A connection is not done, and thus not erased, while it waits for its reply.
    Handle(std::move(*request), [&connection](std::vector<CollectedReport> reports) {
      connection.Reply(Encode(ReportReply{.reports = std::move(reports)}));
    });
  }
}

void ReportService::ServeTransport() {
  std::vector<Completion> completions;
  endpoint_->TakeCompletions(completions);
  for (const Completion& done : completions) {
    if (const auto sent = sends_.extract(done.id)) {
      const auto found = collections_.find(sent.mapped().operation);
      if (done.status.ok() || found == collections_.end()) continue;
      found->second.collection->HandleFailure(done.peer,
                                              done.status.code() == StatusCode::kShutDown);
    } else if (Result<ReportReply> reply = DecodeReportReply(done.payload)) {
      const auto found = collections_.find(reply->id);
      if (found == collections_.end()) continue;
      found->second.collection->HandleReply(done.peer, std::move(reply->reports));
    } else if (Result<ReportRequest> request = DecodeReportRequest(done.payload)) {
      Handle(*request, [this, peer = done.peer, id = request->id,
                        timeout = request->timeout](std::vector<CollectedReport> reports) {
        Send(peer, {.bytes = Encode(ReportReply{.id = id, .reports = std::move(reports)}),
                    .deadline = Now() + 2 * timeout,
                    .operation = ++last_id_});
      });
    }
  }
}

// Each call of Cancel visits all connections, so the requests of a collection share one operation.
void ReportService::FlushSends() {
  std::set<std::uint64_t> expired;
  const TimePoint now = Now();
  for (const auto& [id, send] : sends_) {
    if (now >= send.deadline) expired.insert(send.operation);
  }
  for (const std::uint64_t operation : expired) endpoint_->Cancel(operation);
  std::erase_if(sends_,
                [&](const auto& entry) { return expired.contains(entry.second.operation); });
  endpoint_->Flush();
}

void ReportService::AdvanceCollections() {
  for (auto& [id, shared] : collections_) {
    Collection& collection = *shared.collection;
    collection.Advance();
    std::erase_if(shared.waiters, [&](const Waiter& waiter) {
      if (!collection.is_complete() && Now() < waiter.deadline) return false;
      waiter.respond(collection.Reports());
      return true;
    });
  }
  std::erase_if(collections_, [](const auto& entry) { return entry.second.waiters.empty(); });
}

void ReportService::Handle(ReportRequest request, Responder respond) {
  using enum ReportRequest::Kind;
  const bool is_set_default = request.kind == kSetDefault;
  if (request.kind == kRank ||
      (is_set_default && request.target == job_.global_ranks.Of(job_.rank))) {
    return respond({Answer(request)});
  }
  Waiter waiter{.deadline = Now() + request.timeout, .respond = std::move(respond)};
  for (auto& [id, shared] : collections_) {
    const ReportRequest& running = shared.collection->request();
    if (!is_set_default && running.kind == request.kind &&
        running.with_stacks == request.with_stacks &&
        Now() - shared.collection->start() < kMaxSharedCollectionAge) {
      return shared.waiters.push_back(std::move(waiter));
    }
  }
  const std::uint64_t id = request.id = ++last_id_;
  const auto send = [this, id, deadline = waiter.deadline](int peer, const ReportRequest& message) {
    Send(peer, {.bytes = Encode(message), .deadline = deadline, .operation = id});
  };
  collections_[id] = {.collection = std::make_unique<Collection>(job_, std::move(request), send),
                      .waiters = {std::move(waiter)}};
}

CollectedReport ReportService::Answer(const ReportRequest& request) {
  CollectedReport answer{.rank = job_.global_ranks.Of(job_.rank),
                         .state = ReportState::kOk,
                         .pid = getpid(),
                         .host = job_.HostNameOf(job_.rank)};
  if (request.kind == ReportRequest::Kind::kRank) {
    answer.json = source_.report();
    if (request.with_stacks) answer.stack = source_.stack();
    return answer;
  }
  const TimePoint now = Now();
  std::erase_if(values_, [&](const auto& entry) { return entry.second.expiry <= now; });
  if (!request.value.empty()) values_.insert({request.key, {request.value, now + request.ttl}});
  if (const auto found = values_.find(request.key); found != values_.end()) {
    answer.json = found->second.value;
  }
  return answer;
}

void ReportService::Send(int peer, PendingSend message) {
  const std::uint64_t id = ++last_id_;
  PendingSend& send = sends_[id] = std::move(message);
  endpoint_->Send(peer, {.operation = send.operation}, ByteStream({std::span(send.bytes)}), id);
}

}  // namespace hora
