#include "hora/membership/job_group.h"

#include <gtest/gtest.h>
#include <unistd.h>

#include <functional>
#include <mutex>
#include <thread>

#include "hora/membership/rank_info.h"
#include "membership/store_job.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

using std::chrono::milliseconds;
using std::chrono::seconds;

JobGroupOptions OptionsOf(const StoreJob& job, int rank, const HostLayout& layout) {
  return {.rank = rank,
          .size = layout.size(),
          .local_rank = layout.local_of(rank),
          .local_size = layout.size_of(layout.host_of(rank)),
          .store = job.address().ToString(),
          .credentials = SampleCredentials(),
          .security = {.control = SecurityMode::kTls, .data = SecurityMode::kChecksum},
          .backend = "tcp",
          .tunables = {.window_bytes = 4096u * static_cast<unsigned>(rank + 1), .tree_fan_out = 2},
          .timeouts = {.start = seconds(20)}};
}

void Close(const JobGroup& group) {
  for (const PeerSocket& peer : group.host.peers) close(peer.fd);
}

// Forms a group and calls `body` with it on each rank's thread.
void FormAll(const HostLayout& layout, const std::function<void(int, JobGroup&)>& body) {
  const StoreJob job;
  OnThreads(layout.size(), [&](int rank) {
    auto group = FormJobGroup(OptionsOf(job, rank, layout));
    ASSERT_TRUE(group) << group.error().ToString();
    body(rank, *group);
    Close(*group);
  });
}

TEST(JobGroup, EachAttemptFormsAGroupOfItsOwnSize) {
  const StoreJob job;
  std::vector<std::uint64_t> generations;
  for (const auto& layout : {HostLayout({2, 1}), HostLayout({1, 1}), HostLayout({4})}) {
    const int attempt = static_cast<int>(generations.size());
    generations.push_back(0);
    OnThreads(layout.size(), [&](int rank) {
      JobGroupOptions options = OptionsOf(job, rank, layout);
      options.credentials = CredentialsOf(attempt);
      const auto group = FormJobGroup(options);
      ASSERT_TRUE(group) << group.error().ToString();
      EXPECT_EQ(group->layout, layout);
      if (rank == 0) generations.back() = group->generation;
      Close(*group);
    });
  }
  EXPECT_TRUE(std::ranges::is_sorted(generations, std::less_equal<>()));
}

TEST(JobGroup, MissingInterfaceFailsAllRanks) {
  const StoreJob job;
  const HostLayout layout({1, 1});
  OnThreads(2, [&](int rank) {
    JobGroupOptions options = OptionsOf(job, rank, layout);
    options.timeouts.start = seconds(60);
    if (rank == 1) options.interfaces = {"no-such"};
    const TimePoint soon = In(seconds(10));
    const auto group = FormJobGroup(options);
    ASSERT_FALSE(group);
    EXPECT_LT(SteadyClock::Instance().Now(), soon);
    EXPECT_NE(group.error().message().find("no-such"), std::string::npos)
        << group.error().message();
    const bool names_rank_one = group.error().message().starts_with("rank 1 on ");
    EXPECT_EQ(names_rank_one, rank == 0) << group.error().message();
  });
}

TEST(JobGroup, RanksOfAHostShareABoardAndAllKnowTheLayout) {
  const HostLayout layout({2, 1, 3});
  std::mutex mutex;
  std::vector<std::uint64_t> generations;
  FormAll(layout, [&](int rank, JobGroup& group) {
    EXPECT_EQ(group.layout, layout);
    EXPECT_EQ(group.host_names.size(), 3u);
    EXPECT_EQ(group.host.board->size(), layout.size_of(layout.host_of(rank)));
    EXPECT_EQ(group.host.tunables.window_bytes, 4096u);  // rank 0's
    for (const PeerSocket& peer : group.host.peers) {
      EXPECT_EQ(layout.host_of(peer.rank), layout.host_of(rank));
      EXPECT_NE(peer.rank, rank);
    }
    const std::lock_guard lock(mutex);
    generations.push_back(group.generation);
  });
  EXPECT_EQ(generations, std::vector<std::uint64_t>(6, generations.front()));
}

// Applies `change` to each rank's options and expects the same error on all ranks.
void ExpectErrorOnAllRanks(const std::function<void(int, JobGroupOptions&)>& change,
                           const std::string& text, StatusCode code = StatusCode::kMismatch) {
  const StoreJob job;
  const HostLayout layout({2, 2});
  OnThreads(layout.size(), [&](int rank) {
    JobGroupOptions options = OptionsOf(job, rank, layout);
    change(rank, options);
    const auto group = FormJobGroup(options);
    ASSERT_FALSE(group);
    EXPECT_EQ(group.error().code(), code);
    EXPECT_NE(group.error().message().find(text), std::string::npos) << group.error().message();
  });
}

TEST(JobGroup, RanksMustBeNumberedHostByHost) {
  ExpectErrorOnAllRanks([](int rank, JobGroupOptions& options) { options.local_rank = rank / 2; },
                        "numbered host by host");
}

TEST(JobGroup, BackendMismatchFailsAllRanks) {
  ExpectErrorOnAllRanks(
      [](int rank, JobGroupOptions& options) { options.backend = rank == 3 ? "gloo" : "tcp"; },
      "rank 3");
}

TEST(JobGroup, SecurityModeMismatchFailsAllRanks) {
  ExpectErrorOnAllRanks(
      [](int rank, JobGroupOptions& options) {
        if (rank == 3) options.security.data = SecurityMode::kTls;
      },
      "HORA_DATA_PLANE=tls, rank 0");
}

TEST(JobGroup, OmittingZerosOnlyOnSomeRanksFailsAllRanks) {
  ExpectErrorOnAllRanks([](int rank, JobGroupOptions& options) { options.omits_zeros = rank != 3; },
                        "HORA_OMIT_ZEROS=0, rank 0");
}

TEST(JobGroup, SecurityModeUnsupportedByTheBackendFailsAllRanks) {
  ExpectErrorOnAllRanks(
      [](int rank, JobGroupOptions& options) {
        options.backend = "flat-mpi";
        options.security.data = rank == 3 ? std::optional(SecurityMode::kTls) : std::nullopt;
      },
      "is not supported by mpi, which neither encrypts nor authenticates",
      StatusCode::kInvalidArgument);
}

TEST(JobGroup, MpiIsAcceptedWithoutASecurityModeOrOnOneHost) {
  for (const auto& layout : {HostLayout({2, 1}), HostLayout({3})}) {
    const StoreJob job;
    OnThreads(layout.size(), [&](int rank) {
      JobGroupOptions options = OptionsOf(job, rank, layout);
      options.backend = "mpi";
      if (layout.hosts() > 1) options.security.data.reset();
      const auto group = FormJobGroup(options);
      ASSERT_TRUE(group) << group.error().ToString();
      Close(*group);
    });
  }
}

// With this limit, the relay tree has a fan-out of 2.
constexpr std::uint64_t kTinySendLimit = 1;

// Each rank greets all others at once, so some of them dial a rank that is still relaying.
TEST(JobGroup, RelayedAddressesConnectAllRanks) {
  const StoreJob job;
  const HostLayout layout({1, 3, 2, 1, 2});
  std::vector<std::shared_ptr<TcpTransport>> transports(static_cast<std::size_t>(layout.size()));
  OnThreads(layout.size(), [&](int rank) {
    JobGroupOptions options = OptionsOf(job, rank, layout);
    options.send_limit = kTinySendLimit;
    const auto group = FormJobGroup(options);
    ASSERT_TRUE(group) << group.error().ToString();
    EXPECT_EQ(group->layout, layout);
    transports[static_cast<std::size_t>(rank)] = group->transport;
    const auto endpoint = group->transport->Open({.context = 7, .is_control = true});
    for (int peer = 0; peer < layout.size(); ++peer) {
      if (peer == rank) continue;
      endpoint->Send(peer, {}, {}, 0);
      endpoint->Receive(peer, {}, {}, 0);
    }
    endpoint->Flush();
    std::vector<Completion> completions;
    while (std::ssize(completions) < 2 * (layout.size() - 1)) {
      endpoint->TakeCompletions(completions);
      std::this_thread::yield();
    }
    for (const Completion& each : completions) EXPECT_OK(each.status) << each.peer;
    Close(*group);
  });
}

TEST(JobGroup, MismatchIsRelayedToAllRanks) {
  ExpectErrorOnAllRanks(
      [](int rank, JobGroupOptions& options) {
        options.send_limit = kTinySendLimit;
        options.backend = rank == 3 ? "gloo" : "tcp";
      },
      "HORA_BACKEND=gloo, rank 0");
}

// Returns the error of `reporter` among three ranks, of which `lost` exits after the rendezvous.
// Rank 2 is the child of rank 0.
Status RelayErrorWithout(int lost, int reporter, Duration start_timeout) {
  const StoreJob job;
  const HostLayout layout({1, 1, 1});
  Status error;
  OnThreads(layout.size(), [&](int rank) {
    if (rank == lost) {
      const RankInfo info{.host = "lost-host", .address = "127.0.0.1:1"};
      EXPECT_TRUE(
          job.Connect(rank)->Rendezvous(rank, 3, Encode(info), In(seconds(60)), kTinySendLimit));
      return;
    }
    JobGroupOptions options = OptionsOf(job, rank, layout);
    options.send_limit = kTinySendLimit;
    options.timeouts.start = start_timeout;
    const auto group = FormJobGroup(options);
    ASSERT_FALSE(group);
    if (rank == reporter) error = group.error();
  });
  return error;
}

TEST(JobGroup, ChildNamesALostParent) {
  const Status error = RelayErrorWithout(/*lost=*/0, /*reporter=*/2, seconds(60));
  EXPECT_TRUE(error.message().starts_with(
      "rank 2 cannot get the addresses of the job from rank 0 on lost-host"))
      << error.message();
}

TEST(JobGroup, ParentNamesALostChild) {
  const Status error = RelayErrorWithout(/*lost=*/2, /*reporter=*/0, seconds(5));
  EXPECT_EQ(error.code(), StatusCode::kTimeout);
  EXPECT_TRUE(error.message().starts_with("timed out waiting for rank 2 to fetch"))
      << error.message();
}

TEST(JobGroup, TimeoutNamesMissingRanks) {
  const StoreJob job;
  const HostLayout layout({2, 1});
  OnThreads(2, [&](int rank) {
    JobGroupOptions options = OptionsOf(job, rank, layout);
    options.timeouts.start = milliseconds(300);
    const auto group = FormJobGroup(options);
    ASSERT_FALSE(group);
    EXPECT_EQ(group.error().code(), StatusCode::kTimeout);
    EXPECT_NE(group.error().message().find("missing 2"), std::string::npos)
        << group.error().message();
  });
}

}  // namespace
}  // namespace hora
