#include "hora/membership/local/host_group.h"

#include <poll.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <unistd.h>

#include <array>
#include <atomic>
#include <chrono>
#include <filesystem>
#include <future>
#include <iterator>
#include <string>
#include <vector>

#include "gtest/gtest.h"

#include "hora/base/cancellation.h"
#include "hora/base/format.h"
#include "hora/membership/local/rendezvous_client.h"
#include "hora/membership/local/rendezvous_message.h"
#include "hora/net/socket/io.h"
#include "membership/local_endpoint.h"
#include "support/forked_child.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using std::chrono::milliseconds;
using std::chrono::seconds;

Hello HelloOf(const HostGroupOptions& options) {
  Hello hello;
  std::copy_n(options.key.bytes().begin(), hello.key.size(), hello.key.begin());
  hello.rank = options.rank;
  hello.size = options.size;
  hello.pid = 4242;
  return hello;
}

// Returns rank 0's next message, or a default one (kError, code 0) if the connection closes.
LocalRendezvousMessage NextMessage(int fd) {
  LocalRendezvousMessage message;
  MessageReader reader;
  const auto into = std::as_writable_bytes(std::span(&message, 1));
  for (;;) {
    const Progress progress = reader.Read(fd, into);
    if (progress == Progress::kComplete) return message;
    if (progress == Progress::kClosed) return {};
    if (!AwaitSocket(fd, 1, SteadyClock::Instance().Now() + seconds(20))) return {};
  }
}

void ExpectGroup(const std::vector<Result<HostGroup>>& results) {
  const int size = static_cast<int>(results.size());
  for (const auto& result : results) ASSERT_TRUE(result) << result.error().ToString();
  for (int rank = 0; rank < size; ++rank) {
    const HostGroup& group = *results[rank];
    EXPECT_EQ(group.board->size(), size);
    EXPECT_EQ(group.board->generation(), results[0]->board->generation());
    EXPECT_EQ(group.tunables, results[0]->tunables);
    group.board->flags(rank).lane(Lane::kBulk).copied = static_cast<std::uint64_t>(100 + rank);
    ASSERT_EQ(group.peers.size(), rank == 0 ? results.size() - 1 : 1u);
    for (std::size_t i = 0; i < group.peers.size(); ++i) {
      EXPECT_EQ(group.peers[i].rank, rank == 0 ? static_cast<int>(i) + 1 : 0);
      EXPECT_EQ(group.peers[i].pid, getpid());
    }
  }
  for (int rank = 0; rank < size; ++rank) {
    EXPECT_EQ(results[0]->board->flags(rank).lane(Lane::kBulk).copied,
              static_cast<std::uint64_t>(100 + rank));
    ClosePeers(*results[rank]);
  }
}

void ExpectError(const Result<HostGroup>& result, StatusCode code, const std::string& text) {
  ASSERT_FALSE(result);
  EXPECT_EQ(result.error().code(), code) << result.error().ToString();
  EXPECT_NE(result.error().message().find(text), std::string::npos) << result.error().message();
}

TEST(HostGroup, FormsForEverySize) {
  for (const int size : {2, 3, 8}) {
    const auto results = FormTogether(LocalEndpoint(size));
    ExpectGroup(results);
    EXPECT_EQ(results[0]->tunables.tuning.fusion_threshold_bytes, 1000u) << "rank 0's";
  }
}

TEST(HostGroup, OneRankNeedsNoSocket) {
  const auto group = FormHostGroup({.tunables = {.window_bytes = 4096}});
  ASSERT_TRUE(group);
  EXPECT_EQ(group->board->size(), 1);
  EXPECT_TRUE(group->peers.empty());
}

TEST(HostGroup, WaitCanBeCancelled) {
  const LocalEndpoint endpoint(2);
  const CancellationScope cancellation([] { return Status(StatusCode::kShutDown, "cancelled"); });
  for (const int rank : {0, 1}) {
    ExpectError(FormHostGroup(endpoint.OptionsOf(rank)), StatusCode::kShutDown, "cancelled");
  }
}

TEST(HostGroup, RejectsInvalidOptions) {
  const LocalEndpoint endpoint(2);
  auto options = endpoint.OptionsOf(0);
  options.rank = 2;
  ExpectError(FormHostGroup(options), StatusCode::kInvalidArgument, "rank 2 of 2");
  options = endpoint.OptionsOf(0);
  options.listen_fd = -1;
  ExpectError(FormHostGroup(options), StatusCode::kInvalidArgument, "not the listening socket");
  options = endpoint.OptionsOf(1);
  options.rendezvous = std::string(200, 'x');
  ExpectError(FormHostGroup(options), StatusCode::kInvalidArgument, "200 bytes; expected 1 to 107");
}

TEST(HostGroup, WaitsForLateRanks) {
  LocalEndpoint endpoint(3);
  endpoint.Close();  // the name is unbound when rank 1 starts
  auto early = std::async([options = endpoint.OptionsOf(1)] { return FormHostGroup(options); });
  EXPECT_EQ(early.wait_for(milliseconds(30)), std::future_status::timeout);
  endpoint.Listen();
  auto root = std::async([options = endpoint.OptionsOf(0)] { return FormHostGroup(options); });
  EXPECT_EQ(root.wait_for(milliseconds(30)), std::future_status::timeout);
  std::vector<Result<HostGroup>> results = FormTogether({endpoint.OptionsOf(2)});
  results.insert(results.begin(), early.get());
  results.insert(results.begin(), root.get());
  ExpectGroup(results);
}

TEST(HostGroup, FailsEarlyIfRankZeroHasExited) {
  LocalEndpoint endpoint(2, seconds(60));
  endpoint.Close();
  const TimePoint begun = SteadyClock::Instance().Now();
  ExpectError(FormHostGroup(endpoint.OptionsOf(1)), StatusCode::kPeerFailed, "rank 0 has exited");
  EXPECT_LT(SteadyClock::Instance().Now() - begun, seconds(30));
}

TEST(HostGroup, TimeoutNamesMissingRanks) {
  const LocalEndpoint endpoint(5, seconds(1));
  const UniqueFd unready = endpoint.Connect();
  ASSERT_OK(SendMessage(unready.get(), HelloOf(endpoint.OptionsOf(1))));
  auto long_timeout = endpoint.OptionsOf(3);
  long_timeout.timeout = seconds(20);
  const auto results = FormTogether({endpoint.OptionsOf(0), long_timeout});
  for (const auto& result : results) {
    ExpectError(result, StatusCode::kTimeout,
                "within 1 s: have 0-1, 3; missing 2, 4; joined but not ready 1");
  }
}

TEST(HostGroup, TimesOutIfRankZeroDoesNotAnswer) {
  LocalEndpoint endpoint(2, milliseconds(50));
  const auto bound_only = FormHostGroup(endpoint.OptionsOf(1));
  ExpectError(bound_only, StatusCode::kTimeout, "rank 0 did not answer at 'hora-test-");
  endpoint.Close();
  const auto unbound = FormHostGroup(endpoint.OptionsOf(1));
  ExpectError(unbound, StatusCode::kTimeout,
              "within 0.05 s. If it is only late, raise HORA_START_TIMEOUT_SECONDS");
}

TEST(HostGroup, SizeMismatchFailsAllRanksImmediately) {
  const LocalEndpoint endpoint(3);
  auto root = std::async([options = endpoint.OptionsOf(0)] { return FormHostGroup(options); });
  const UniqueFd member = endpoint.Connect();
  ASSERT_OK(SendMessage(member.get(), HelloOf(endpoint.OptionsOf(1))));
  ASSERT_EQ(NextMessage(member.get()).kind, LocalMessageKind::kWelcome);
  auto other = endpoint.OptionsOf(2);
  other.size = 4;
  const auto text =
      fmt::format("rank 2 (pid {0}) was started for 4 ranks, rank 0 (pid {0}) for 3", getpid());
  ExpectError(FormHostGroup(other), StatusCode::kInvalidArgument, text);
  ExpectError(root.get(), StatusCode::kInvalidArgument, text);
  EXPECT_EQ(NextMessage(member.get()).cause(), Status(StatusCode::kInvalidArgument, text));
}

TEST(HostGroup, InvalidHelloIsReportedToBothEnds) {
  const struct {
    std::int32_t rank;
    std::uint32_t version;
    std::string text;
  } cases[] = {{-5, kRendezvousVersion, "claims rank -5; expected 1 to 2"},
               {3, kRendezvousVersion, "claims rank 3; expected 1 to 2"},
               {0, kRendezvousVersion, "rank 0 is claimed by two processes: pid "},
               {1, 99, "uses version 99 of the rendezvous, rank 0"}};
  for (const auto& claim : cases) {
    const LocalEndpoint endpoint(3);
    const UniqueFd fd = endpoint.Connect();
    Hello hello = HelloOf(endpoint.OptionsOf(1));
    hello.rank = claim.rank;
    hello.version = claim.version;
    ASSERT_OK(SendMessage(fd.get(), hello));
    ExpectError(FormHostGroup(endpoint.OptionsOf(0)), StatusCode::kInvalidArgument, claim.text);
    const LocalRendezvousMessage message = NextMessage(fd.get());
    EXPECT_NE(message.cause().message().find(claim.text), std::string::npos) << claim.text;
  }
}

TEST(HostGroup, DuplicateRankFailsAllRanks) {
  const LocalEndpoint endpoint(3);
  const auto results =
      FormTogether({endpoint.OptionsOf(0), endpoint.OptionsOf(1), endpoint.OptionsOf(1)});
  for (const auto& result : results) {
    ExpectError(result, StatusCode::kInvalidArgument,
                fmt::format("rank 1 is claimed by two processes: pid {0} and pid {0}", getpid()));
  }
}

TEST(HostGroup, DisconnectedRankIsReplaced) {
  const LocalEndpoint endpoint(2);
  {
    const UniqueFd closed_before_accept = endpoint.Connect();
    ASSERT_OK(SendMessage(closed_before_accept.get(), HelloOf(endpoint.OptionsOf(1))));
  }
  auto root = std::async([options = endpoint.OptionsOf(0)] { return FormHostGroup(options); });
  {
    const UniqueFd dies_when_ready = endpoint.Connect();
    ASSERT_OK(SendMessage(dies_when_ready.get(), HelloOf(endpoint.OptionsOf(1))));
    ASSERT_EQ(NextMessage(dies_when_ready.get()).kind, LocalMessageKind::kWelcome);
  }
  std::vector<Result<HostGroup>> results = FormTogether({endpoint.OptionsOf(1)});
  results.insert(results.begin(), root.get());
  ExpectGroup(results);
}

TEST(HostGroup, UnauthenticatedConnectionsNeitherJoinNorDelay) {
  const LocalEndpoint endpoint(2);
  const UniqueFd silent = endpoint.Connect();
  const UniqueFd web = endpoint.Connect();
  const std::string request =
      "GET / HTTP/1.1\r\nHost: localhost\r\nAccept: */*\r\nConnection: close\r\n\r\n";
  ASSERT_GT(send(web.get(), request.data(), request.size(), 0), 0);
  const UniqueFd wrong_key = endpoint.Connect();
  Hello hello = HelloOf(endpoint.OptionsOf(1));
  hello.key[31] ^= std::byte{1};
  ASSERT_OK(SendMessage(wrong_key.get(), hello));
  // Below the connection limit, a silent connection has no timeout (see the next test). If rank 0
  // waited for it, the group would not form.
  ExpectGroup(FormTogether(endpoint));
  for (const UniqueFd* connection : {&silent, &web, &wrong_key}) {
    EXPECT_EQ(NextMessage(connection->get()).error.code, 0u) << "rank 0 replied";
  }
}

TEST(HostGroup, RankMayPauseBeforeItsHello) {
  const LocalEndpoint endpoint(2);
  auto root = std::async([options = endpoint.OptionsOf(0)] { return FormHostGroup(options); });
  {
    const UniqueFd slow = endpoint.Connect();
    EXPECT_FALSE(AwaitSocket(slow.get(), POLLIN, Now() + std::chrono::milliseconds(2300)));
    ASSERT_OK(SendMessage(slow.get(), HelloOf(endpoint.OptionsOf(1))));
    EXPECT_EQ(NextMessage(slow.get()).kind, LocalMessageKind::kWelcome);
  }
  EXPECT_TRUE(FormHostGroup(endpoint.OptionsOf(1)).has_value());
}

TEST(HostGroup, WrongKeyFailsOnlyItsSender) {
  const LocalEndpoint endpoint(2);
  auto root = std::async([options = endpoint.OptionsOf(0)] { return FormHostGroup(options); });
  auto other_job = endpoint.OptionsOf(1);
  other_job.key = JobKey(KeyBytes{std::byte{1}});
  ExpectError(FormHostGroup(other_job), StatusCode::kPeerFailed, "keys of different jobs");
  std::vector<Result<HostGroup>> results = FormTogether({endpoint.OptionsOf(1)});
  results.insert(results.begin(), root.get());
  ExpectGroup(results);
}

TEST(HostGroup, PublishedErrorEndsTheWait) {
  const LocalEndpoint endpoint(2);
  auto waiting = std::async([options = endpoint.OptionsOf(0)] { return FormHostGroup(options); });
  const HostGroupOptions known = endpoint.OptionsOf(1);
  const Status error(StatusCode::kInvalidArgument, "SLURM_PROCID='x' is not a number");
  const TimePoint deadline = SteadyClock::Instance().Now() + seconds(20);
  const Status published = PublishErrorToHostGroup(known.rendezvous, known.key, error, deadline);
  EXPECT_OK(published);
  ExpectError(waiting.get(), StatusCode::kInvalidArgument, "SLURM_PROCID='x' is not a number");
}

TEST(HostGroup, PublishedErrorWithoutTheKeyIsIgnored) {
  const LocalEndpoint endpoint(2);
  const HostGroupOptions known = endpoint.OptionsOf(0);
  const Status error(StatusCode::kInvalidArgument, "nothing");
  const TimePoint deadline = SteadyClock::Instance().Now() + seconds(20);
  EXPECT_OK(PublishErrorToHostGroup(known.rendezvous, JobKey(), error, deadline));
  ExpectGroup(FormTogether(endpoint));
}

// Abstract sockets have no file permissions: any process can connect to the name or bind it first.
TEST(HostGroup, OtherUsersAreRejected) {
  if (geteuid() != 0) GTEST_SKIP() << "only root can switch to another user";
  constexpr uid_t kNobody = 65534;
  LocalEndpoint endpoint(2);
  const Signal in_queue;
  ForkedChild intruder([&] {
    if (setuid(kNobody) != 0) return 1;
    const UniqueFd fd = endpoint.Connect();
    const bool sent = SendMessage(fd.get(), HelloOf(endpoint.OptionsOf(1))).ok();
    in_queue.Give();
    return sent && NextMessage(fd.get()).error.code == 0 ? 0 : 2;
  });
  in_queue.Take();
  ExpectGroup(FormTogether(endpoint));
  EXPECT_EQ(intruder.Join(), 0) << "although it knew the key";

  endpoint.Close();
  const Signal listens;
  const Signal done;
  ForkedChild squatter([&] {
    if (setuid(kNobody) != 0) return 1;
    endpoint.Listen();
    listens.Give();
    done.Take();
    return 0;
  });
  listens.Take();
  ExpectError(FormHostGroup(endpoint.OptionsOf(1)), StatusCode::kPeerFailed, "another user");
  done.Give();
  EXPECT_EQ(squatter.Join(), 0);
}

// Without a hello timeout, enough connections that trickle bytes would lock the ranks out.
TEST(HostGroup, SlowUnauthenticatedConnectionsAreDropped) {
  const LocalEndpoint endpoint(2);
  std::vector<UniqueFd> slow;
  for (int i = 0; i < 18; ++i) {
    slow.push_back(endpoint.Connect());
    ASSERT_EQ(send(slow.back().get(), "o", 1, 0), 1);
  }
  auto root = std::async([options = endpoint.OptionsOf(0)] { return FormHostGroup(options); });
  std::vector<Result<HostGroup>> results = FormTogether({endpoint.OptionsOf(1)});
  results.insert(results.begin(), root.get());
  ExpectGroup(results);
}

TEST(HostGroup, AttachFailureFailsAllRanksImmediately) {
  const LocalEndpoint endpoint(2);
  auto root = std::async([options = endpoint.OptionsOf(0)] { return FormHostGroup(options); });
  const UniqueFd fd = endpoint.Connect();
  ASSERT_OK(SendMessage(fd.get(), HelloOf(endpoint.OptionsOf(1))));
  ASSERT_EQ(NextMessage(fd.get()).kind, LocalMessageKind::kWelcome);
  ASSERT_OK(SendMessage(
      fd.get(), LocalRendezvousMessage::FromError(Status(StatusCode::kResource, "out of memory"))));
  ExpectError(root.get(), StatusCode::kResource,
              fmt::format("rank 1 (pid {}) cannot join: out of memory", getpid()));
}

TEST(HostGroup, RetriesAfterAFailure) {
  const LocalEndpoint endpoint(3, milliseconds(100));
  const auto failed = FormTogether({endpoint.OptionsOf(0), endpoint.OptionsOf(1)});
  EXPECT_FALSE(failed[0]);
  EXPECT_FALSE(failed[1]);
  std::vector<HostGroupOptions> options;
  for (int rank = 0; rank < 3; ++rank) {
    options.push_back(endpoint.OptionsOf(rank));
    options.back().timeout = seconds(20);
  }
  ExpectGroup(FormTogether(options));
}

TEST(HostGroup, EndpointCanBeReusedWithAnotherSize) {
  const LocalEndpoint endpoint(3);
  ExpectGroup(FormTogether(endpoint));
  std::vector<HostGroupOptions> options{endpoint.OptionsOf(0), endpoint.OptionsOf(1)};
  for (HostGroupOptions& each : options) each.size = 2;
  ExpectGroup(FormTogether(options));
}

TEST(HostGroup, RepeatedGroupsLeakNoDescriptors) {
  const LocalEndpoint endpoint(3);
  const auto open = [] {
    return std::distance(std::filesystem::directory_iterator("/proc/self/fd"), {});
  };
  const auto before = open();
  std::uint64_t last = 0;
  for (int i = 0; i < 100; ++i) {
    const auto results = FormTogether(endpoint);
    ExpectGroup(results);
    ASSERT_GT(results[0]->board->generation(), last);
    last = results[0]->board->generation();
  }
  EXPECT_EQ(open(), before);
}

TEST(HostGroup, OutOfDescriptorsIsAnError) {
  const LocalEndpoint endpoint(2);
  ForkedChild crowded([&] {
    const UniqueFd waiting = endpoint.Connect();
    // UBSan opens a pipe at the first virtual call on a class, so make those calls first.
    if (!FormHostGroup({.rank = 0, .size = 1, .tunables = endpoint.OptionsOf(0).tunables}))
      return 4;
    [[maybe_unused]] const TimePoint warm_up = SteadyClock::Instance().Now();
    static_cast<void>(Status(StatusCode::kResource, "warm-up"));
    const rlimit limit{.rlim_cur = 64, .rlim_max = 64};
    if (setrlimit(RLIMIT_NOFILE, &limit) != 0) return 1;
    int lowest = dup(0);
    close(lowest);  // the board takes this one, which leaves none for accept
    for (int fd = lowest + 1; fd < 64; ++fd)
      dup2(0, fd == endpoint.OptionsOf(0).listen_fd ? 0 : fd);
    const auto group = FormHostGroup(endpoint.OptionsOf(0));
    if (group || group.error().code() != StatusCode::kResource) return 2;
    return group.error().message().find("ulimit -n") != std::string::npos ? 0 : 3;
  });
  EXPECT_EQ(crowded.Join(), 0);
}

}  // namespace
}  // namespace hora
