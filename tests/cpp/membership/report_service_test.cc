#include "hora/membership/reporting/report_service.h"

#include <sys/socket.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <csignal>
#include <future>
#include <memory>
#include <set>
#include <string>
#include <thread>
#include <vector>

#include "gtest/gtest.h"

#include "hora/base/random.h"
#include "hora/membership/bootstrap/processes.h"
#include "hora/membership/reporting/collect.h"
#include "hora/net/socket/tcp_socket.h"
#include "support/forked_child.h"
#include "support/listen_at.h"
#include "support/loopback_transports.h"

namespace hora {
namespace {

using std::chrono::seconds;

constexpr CollectOptions kUnhurried{.timeout = seconds(200)};

// A job whose ranks are services of this process. The report of a rank is its number.
class ServedJob {
 public:
  // `frozen` ranks accept connections but never answer.
  explicit ServedJob(const std::vector<int>& sizes, const std::set<int>& frozen = {},
                     RankMap global_ranks = {}) {
    ReportingJob job{.id = static_cast<std::uint32_t>(SecureRandom()),
                     .layout = HostLayout(sizes),
                     .global_ranks = std::move(global_ranks)};
    for (int host = 0; host < job.layout.hosts(); ++host) {
      job.host_names.push_back("h" + std::to_string(host));
    }
    const auto transports = LoopbackTransports(job.layout.size());
    for (job.rank = 0; job.rank < job.layout.size(); ++job.rank) {
      const int local = job.layout.local_of(job.rank), size = job.layout.size_of(job.host());
      if (local == 0)
        job.board = Board::Create({.size = size, .commit = Commit::kOnAccess}).value();
      job.board->presence(local).pid = getpid();
      job.transport = transports[static_cast<std::size_t>(job.rank)];
      jobs_.push_back(job);
    }
    for (const ReportingJob& each : jobs_) {
      if (frozen.contains(each.rank)) {
        listeners_.push_back(ListenForReportRequests(each.SocketNameOf(each.rank)).value());
      }
      services_.push_back(frozen.contains(each.rank) ? nullptr : Serve(each));
    }
  }

  std::vector<std::string> SocketsOf(int host) const {
    std::vector<std::string> names;
    for (const ReportingJob& job : jobs_) {
      if (job.host() == host) names.push_back(job.SocketNameOf(job.rank));
    }
    return names;
  }

  void ShutDown(std::size_t rank) {
    const ReportingJob& job = jobs_[rank];
    job.board->presence(job.layout.local_of(job.rank)).state = RankState::kLeft;
    services_[rank].reset();
    static_cast<TcpTransport&>(*job.transport).Close(seconds(60));
  }

  // Until StartService, the rank is alive but has no service, as while its engine starts.
  void RemoveService(std::size_t rank) { services_[rank].reset(); }
  void StartService(std::size_t rank) { services_[rank] = Serve(jobs_[rank]); }

  void DelayReports(Duration delay) { report_delay_.store(delay); }
  int report_count() const { return report_count_.load(); }

 private:
  std::unique_ptr<ReportService> Serve(const ReportingJob& job) {
    const auto report = [this, rank = job.rank] {
      ++report_count_;
      std::this_thread::sleep_for(report_delay_.load());
      return std::to_string(rank);
    };
    return ReportService::Start(job, {.report = report, .stack = [] { return "frames"; }}).value();
  }

  std::atomic<int> report_count_{0};
  std::atomic<Duration> report_delay_{};
  std::vector<ReportingJob> jobs_;
  std::vector<UniqueFd> listeners_;
  std::vector<std::unique_ptr<ReportService>> services_;
};

// Returns the report of each rank that has answered, and the state of the others.
std::string Summary(const Result<std::vector<CollectedReport>>& reports) {
  if (!reports) return reports.error().ToString();
  std::string text;
  for (const CollectedReport& each : *reports) {
    text += text.empty() ? "" : " ";
    text += each.state == ReportState::kOk ? each.json : std::string(ToString(each.state));
  }
  return text;
}

TEST(ReportServiceTest, EveryHostCollectsTheReportsOfAllRanks) {
  const ServedJob job({3, 1, 2});
  for (int host = 0; host < 3; ++host) {
    EXPECT_EQ(Summary(CollectReports(job.SocketsOf(host), kUnhurried)), "0 1 2 3 4 5");
  }
  EXPECT_EQ(CollectReports(kUnhurried).value()[3],
            (CollectedReport{3, ReportState::kOk, getpid(), "h1", "3", ""}));
  EXPECT_EQ(CollectReports({.timeout = seconds(200), .with_stacks = true}).value()[5].stack,
            "frames");
}

TEST(ReportServiceTest, ReportsAreOrderedByGlobalRank) {
  const ServedJob job({1, 2}, {}, RankMap({8, 2, 4}));
  EXPECT_EQ(Summary(CollectReports(kUnhurried)), "1 2 0");
  EXPECT_EQ(CollectReports(kUnhurried).value()[2].rank, 8);
  EXPECT_EQ(SetDefaultAt(4, "key", "value", seconds(200), seconds(200)).value(), "value");
}

TEST(ReportServiceTest, FrozenRanksDoNotHideTheOtherRanksOfTheirHost) {
  const ServedJob job({2, 4, 1}, /*frozen=*/{0, 2, 3, 5, 6});
  EXPECT_EQ(Summary(CollectReports(job.SocketsOf(0), {.timeout = seconds(5)})),
            "unresponsive 1 unresponsive unresponsive 4 unresponsive unreachable");
}

TEST(ReportServiceTest, ReplyOfACollectorThatIsLateIsNotDiscarded) {
  ServedJob job({1, 1}, /*frozen=*/{1});
  job.DelayReports(std::chrono::milliseconds(1100));
  const auto reports = CollectReports(job.SocketsOf(0), {.timeout = seconds(1)}).value();
  ASSERT_EQ(reports.size(), 2u);
  EXPECT_EQ(reports[1].state, ReportState::kUnreachable);
}

// The requests to all other hosts are still pending at the timeout, and must be withdrawn.
TEST(ReportServiceTest, QueryOf1000HostsThatDoNotAnswerListsAllRanks) {
  constexpr int kHosts = 1000;
  bootstrap::RaiseDescriptorLimit(kHosts);
  const TcpListener silent = ListenAt(Loopback()).value();
  const auto transport =
      TcpTransport::Listen({.rank = 0, .bind = {Loopback()}, .credentials = SampleCredentials()})
          .value();
  transport->Begin(1, std::vector(kHosts, std::vector{silent.address()}));
  const ReportingJob job{.id = static_cast<std::uint32_t>(SecureRandom()),
                         .layout = HostLayout(std::vector(kHosts, 1)),
                         .host_names = std::vector<std::string>(kHosts, "host"),
                         .board = Board::Create({.size = 1, .commit = Commit::kOnAccess}).value(),
                         .transport = transport};
  job.board->presence(0).pid = getpid();
  const auto service = ReportService::Start(job, {.report = [] { return "0"; }, .stack = {}});
  const auto reports = CollectReports({job.SocketNameOf(0)}, {.timeout = seconds(1)}).value();
  ASSERT_EQ(std::ssize(reports), kHosts);
  EXPECT_EQ(std::ranges::count(reports, ReportState::kUnreachable, &CollectedReport::state),
            kHosts - 1);
  transport->Close({});
}

TEST(ReportServiceTest, RanksThatHaveShutDownAreReportedAsExited) {
  ServedJob job({2, 2, 1});
  EXPECT_EQ(Summary(CollectReports(job.SocketsOf(0), kUnhurried)), "0 1 2 3 4");
  for (const std::size_t rank : {1u, 2u, 4u}) job.ShutDown(rank);
  EXPECT_EQ(Summary(CollectReports(job.SocketsOf(0), kUnhurried)), "0 exited exited 3 exited");
}

TEST(ReportServiceTest, StoppedProcessIsRecognizedWithoutATimeout) {
  const std::string name = ReportSocketName(0, 1, 0, getpid());
  const ForkedChild child([&] {
    const Result<UniqueFd> listener = ListenForReportRequests(name);
    return raise(SIGSTOP);
  });
  ASSERT_EQ(waitpid(child.pid(), nullptr, WUNTRACED), child.pid());
  EXPECT_EQ(Summary(CollectReports({name}, {.timeout = std::chrono::hours(1)})), "stopped");
}

TEST(ReportServiceTest, FirstValueOfAKeyStaysUntilItExpires) {
  const ServedJob job({2, 2});
  const auto set_default = [](int rank, const char* key, const char* value, int ttl_s) {
    return SetDefaultAt(rank, key, value, seconds(ttl_s), seconds(200)).value();
  };
  for (const int rank : {0, 1, 3}) {
    EXPECT_EQ(set_default(rank, "a", "", 999), "");
    EXPECT_EQ(set_default(rank, "a", "first", 999), "first");
    EXPECT_EQ(set_default(rank, "a", "second", 999), "first");
    EXPECT_EQ(set_default(rank, "b", "expires", 0), "expires");
    EXPECT_EQ(set_default(rank, "b", "next", 999), "next");
  }
  EXPECT_FALSE(SetDefaultAt(4, "a", "no such rank", seconds(1), seconds(200)));
}

TEST(ReportServiceTest, ValueReachesARankWhoseServiceStartsLater) {
  ServedJob job({2});
  job.RemoveService(0);
  auto stored = std::async(std::launch::async, [] {
    return SetDefaultAt(0, "key", "value", seconds(200), seconds(200));
  });
  EXPECT_EQ(stored.wait_for(std::chrono::milliseconds(100)), std::future_status::timeout);
  job.StartService(0);
  EXPECT_EQ(stored.get().value_or("no answer"), "value");
}

TEST(ReportServiceTest, ProcessWithoutAJobGetsAnError) {
  { const ServedJob ended({1}); }
  EXPECT_EQ(CollectReports(kUnhurried).error().code(), StatusCode::kNotInitialized);
}

TEST(ReportServiceTest, InvalidRequestsAndUnreadRepliesDoNotDisturbTheService) {
  const ServedJob job({1});
  const ReportCall invalid(job.SocketsOf(0)[0], {.kind = static_cast<ReportRequest::Kind>(9)});
  const ReportCall unread(job.SocketsOf(0)[0], {});
  EXPECT_EQ(Summary(CollectReports(kUnhurried)), "0");
  EXPECT_EQ(job.report_count(), 2);
}

TEST(ReportServiceTest, AnotherUserGetsNoAnswer) {
  if (geteuid() != 0) GTEST_SKIP() << "changing the user needs root";
  const ServedJob job({1});
  const std::string name = job.SocketsOf(0)[0];
  sockaddr_un address{.sun_family = AF_UNIX, .sun_path = {}};
  name.copy(address.sun_path + 1, name.size());
  const auto length = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + name.size());
  const std::vector<std::byte> request = Encode(ReportRequest{});
  ForkedChild child([&] {
    if (setuid(65534) != 0) return 1;
    const int fd = socket(AF_UNIX, SOCK_STREAM, 0);
    if (connect(fd, reinterpret_cast<const sockaddr*>(&address), length) != 0) return 2;
    send(fd, request.data(), request.size(), MSG_NOSIGNAL);
    shutdown(fd, SHUT_WR);
    char byte = 0;
    return read(fd, &byte, 1) > 0 ? 3 : 0;
  });
  EXPECT_EQ(child.Join(), 0);
  EXPECT_EQ(job.report_count(), 0);
}

TEST(ReportServiceTest, SocketOfAnotherUserIsNotAsked) {
  if (geteuid() != 0) GTEST_SKIP() << "changing the user needs root";
  const std::string name = ReportSocketName(0, 1, 0, getpid());
  const Signal listens;
  const ForkedChild child([&] {
    if (setuid(65534) != 0) return 1;
    const Result<UniqueFd> listener = ListenForReportRequests(name);
    listens.Give();
    return pause();
  });
  listens.Take();
  const ReportCall call(name, {});
  EXPECT_TRUE(call.is_done());
  EXPECT_EQ(call.state(), ReportState::kUnresponsive);
}

}  // namespace
}  // namespace hora
