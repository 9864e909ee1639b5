#include "hora/membership/bootstrap/rendezvous/monitor.h"

#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <cerrno>
#include <cstddef>
#include <cstdint>
#include <list>
#include <new>
#include <string_view>
#include <utility>
#include <vector>

#include "hora/base/cancellation.h"
#include "hora/base/environment.h"
#include "hora/base/format.h"
#include "hora/base/hash.h"
#include "hora/base/logging.h"
#include "hora/base/stop_detection.h"
#include "hora/membership/bootstrap/environment.h"
#include "hora/membership/bootstrap/files.h"
#include "hora/membership/bootstrap/json_object.h"
#include "hora/membership/bootstrap/processes.h"
#include "hora/membership/job_group.h"
#include "hora/membership/reporting/report_socket.h"
#include "hora/membership/store/client.h"
#include "hora/membership/store/message.h"
#include "hora/net/socket/io.h"

namespace hora::bootstrap {
namespace {

// Returns "rank 3" or "ranks 0, 2-5". The end of a long list is only counted.
std::string NameRanks(const RankSet& ranks) {
  constexpr std::size_t kMaxListLength = 100;
  std::string list = ranks.ToString();
  if (list.size() > kMaxListLength) {
    list.erase(list.rfind(',', kMaxListLength));
    list += fmt::format(", ... ({} ranks)", ranks.count());
  }
  return (ranks.count() == 1 ? "rank " : "ranks ") + list;
}

}  // namespace

RankSet RanksMissingFrom(std::string_view list, int size) {
  RankSet missing = RankSet::AllOf(size);
  for (const std::string& word : Split(list, ' ')) {
    if (const auto rank = ParseDigits(word); rank && *rank < size) {
      missing.Remove(static_cast<int>(*rank));
    }
  }
  return missing;
}

MissingRanks FindMissingAtStore(const std::string& offer, int rank, int size,
                                const JobCredentials& credentials, SecurityMode security_mode) {
  const TimePoint deadline = Now() + kMissingRanksTimeout;
  const auto store = ConnectToStore(offer, rank, credentials, security_mode, deadline);
  if (!store) return Fail(store.error());
  const Result<std::string> waiting = (*store)->Get(std::string(kWaitingRanksKey), deadline);
  if (!waiting) return Fail(waiting.error());
  if (waiting->empty()) return RankSet();
  return RanksMissingFrom(fmt::format("{} {}", *waiting, rank), size);
}

RendezvousMonitor::RendezvousMonitor(RendezvousMonitorOptions options)
    : options_(std::move(options)) {
  if (options_.size == 1) return;
  // Containers may share the network namespace, and thus the names of abstract sockets.
  const std::uint64_t id =
      HashCombine(HashCombine(HashCombine(0, MachineId()), options_.address), options_.identity);
  job_ = fmt::format("{}.{:08x}.{}", geteuid(), static_cast<std::uint32_t>(id), options_.size);
  // The log level of the process is set only when its engine starts.
  may_warn_ =
      ParseLogLevel(EnvironmentVariable("HORA_LOG_LEVEL").value_or("")) <= LogLevel::kWarning;
  Result<UniqueFd> listener = ListenForReportRequests(
      fmt::format("hora-rendezvous.{}.{}.{}", job_, options_.rank, getpid()));
  if (!listener) return;
  listener_ = std::move(*listener);
  const Status status = thread_.Start("hora-start", [this] {
    try {
      Run();
    } catch (const std::bad_alloc&) {
      // Later queries then fail at once, instead of waiting for a thread that has ended.
      shutdown(listener_.get(), SHUT_RDWR);
    }
  });
  if (!status.ok()) listener_ = UniqueFd();
}

void RendezvousMonitor::Run() {
  const CancellationScope cancellation([this] {
    return thread_.stopping() ? Status(StatusCode::kShutDown, "the wait has ended") : Status::Ok();
  });
  std::list<ReportConnection> connections;
  bool can_accept = true;  // without a free descriptor, the listener would stay readable
  for (RunningDeadline warning(start_ + options_.warn_after); !thread_.stopping();) {
    std::vector<pollfd> entries{{thread_.wake_fd(), POLLIN, 0},
                                {can_accept ? listener_.get() : -1, POLLIN, 0}};
    for (const ReportConnection& each : connections) entries.push_back(each.poll_entry());
    poll(entries.data(), entries.size(), PollTimeoutMs(warning.next_check()));
    if (thread_.stopping()) return;
    if (warning.HasPassed()) {
      warning = RunningDeadline(TimePoint::max());
      if (may_warn_) Warn();
    }
    UniqueFd accepted(accept4(listener_.get(), nullptr, nullptr, SOCK_CLOEXEC | SOCK_NONBLOCK));
    can_accept = accepted.valid() || errno == EAGAIN;
    if (accepted.valid()) connections.emplace_back(std::move(accepted));
    for (ReportConnection& connection : connections) {
      if (!connection.Advance()) continue;
      const CollectedReport own{.rank = options_.global_ranks.Of(options_.rank),
                                .state = ReportState::kOk,
                                .pid = getpid(),
                                .host = HostName(),
                                .json = Report()};
      if (thread_.stopping()) return;  // the search for missing ranks was cancelled
      connection.Reply(Encode(ReportReply{.reports = {own}}));
    }
    std::erase_if(connections, [](const ReportConnection& each) { return each.is_done(); });
  }
}

void RendezvousMonitor::Warn() {
  Result<UniqueFd> lock = ListenForReportRequests("hora-rendezvous-warning." + job_);
  if (lock) warning_lock_ = std::move(*lock);
  if (!lock && options_.rank != 0) return;
  const State state = FindState();
  if (state.missing && *state.missing) {
    const RankSet& missing = **state.missing;
    if (missing.empty() || (options_.rank != 0 && !missing.Contains(0))) return;
  }
  if (thread_.stopping()) return;
  Log(LogLevel::kWarning, options_.global_ranks.Of(options_.rank), Describe(state));
}

RendezvousMonitor::State RendezvousMonitor::FindState() const {
  State state{.local = RankSet::Of(options_.rank), .missing = options_.find_missing()};
  const std::string prefix = fmt::format(" @hora-rendezvous.{}.", job_);
  for (const std::string& line : Split(ReadProcFile("/proc/net/unix").value_or(""), '\n')) {
    const std::size_t found = line.find(prefix);
    if (found == line.npos) continue;
    const auto rank = ParseDigits(Split(line.substr(found + prefix.size()), '.')[0]);
    if (rank && *rank < options_.size) state.local.Add(static_cast<int>(*rank));
  }
  const bool may_be_incomplete =
      state.missing && (!*state.missing || (*state.missing)->Contains(0));
  if (may_be_incomplete && options_.local_size == options_.size) {
    RankSet missing = RankSet::AllOf(options_.size);
    missing.Remove(state.local);
    state.missing = std::optional(std::move(missing));
  } else if (state.missing && !*state.missing && !options_.rank_variable.empty()) {
    RankSet started = RankSet::AllOf(options_.size);
    started.Remove(
        RanksMissingFrom(StrJoin(ValuesInSiblings(options_.rank_variable), " "), options_.size));
    // Another count means that the launcher has started further jobs, or that a rank has exited.
    if (started.count() == options_.local_size) state.missing_here = std::move(started);
    state.missing_here.Remove(state.local);
  }
  return state;
}

std::string RendezvousMonitor::Describe(const State& state) const {
  const RankMap& global = options_.global_ranks;
  const std::string start = fmt::format("the rendezvous of {} ranks has waited {:.0f} s",
                                        options_.size, Seconds(Now() - start_));
  const std::string local = fmt::format("{} on {}", NameRanks(global.Of(state.local)), HostName());
  if (!state.missing) {
    return fmt::format(
        "{}: {} cannot reach rank {} or its launcher at {} ({}). Check that rank {} is running and "
        "has begun to initialize, that the address is correct, and that no firewall blocks it",
        start, local, global.Of(0), options_.address, state.missing.error().message(),
        global.Of(0));
  }
  if (!*state.missing) {
    const int absent = options_.local_size - state.local.count();
    std::string here = absent > 0 ? fmt::format("; missing there: {} more", absent) : "";
    if (!state.missing_here.empty()) here = "; missing there: " + NameRanks(state.missing_here);
    return fmt::format(
        "{} at {}. Arrived: {}{}. The barrier does not name the missing ranks of other hosts. "
        "Check each host, or set HORA_RENDEZVOUS_DIR to a shared directory",
        start, options_.address, local, here);
  }
  const RankSet& missing = **state.missing;
  if (missing.empty()) {
    return fmt::format("{}: all ranks have arrived at {}, and are connecting to each other", start,
                       options_.address);
  }
  return fmt::format(
      "{} for {}, which must reach {}. Check that {} running and {} begun to initialize{}", start,
      NameRanks(global.Of(missing)), options_.address,
      missing.count() == 1 ? "this rank is" : "these ranks are",
      missing.count() == 1 ? "has" : "have",
      options_.local_size == options_.size ? "" : ", and that all hosts can reach that address");
}

std::string RendezvousMonitor::Report() const {
  const State state = FindState();
  const RankSet missing = state.missing.value_or(std::nullopt).value_or(state.missing_here);
  JsonObject json;
  json.Set("text", Describe(state)).Set("address", options_.address);
  json.Set("elapsed_ms", std::chrono::floor<std::chrono::milliseconds>(Now() - start_).count());
  json.Set("missing", options_.global_ranks.Of(missing).ranks());
  json.SetBool("is_complete", state.missing && *state.missing && !missing.Contains(0));
  return json.Set("global_ranks", options_.global_ranks.ranks()).ToString();
}

}  // namespace hora::bootstrap
