// Counts the bytes with which 10,000 ranks start and recover. The bootstrap, the store's state
// machine, the relay tree and the encodings are the real ones, but no socket carries their
// messages. Each connection counts with the bytes of one real TLS handshake.
#include <gtest/gtest.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <cstdio>
#include <functional>
#include <string>
#include <vector>

#include "hora/base/format.h"
#include "hora/membership/bootstrap/rendezvous/rendezvous.h"
#include "hora/membership/job_group.h"
#include "hora/membership/rank_info.h"
#include "hora/membership/store/rendezvous_replies.h"
#include "hora/net/connect.h"
#include "hora/net/socket/tcp_socket.h"
#include "membership/store_job.h"

namespace hora {
namespace {

constexpr int kLargeJobRanks = 10'000;
constexpr std::uint64_t kMaxBytesPerRank = 100'000'000;

// Returns the bytes that both ends send until a connection to a store is authenticated.
std::uint64_t MeasureHandshakeBytes() {
  const StoreJob job;
  const TimePoint deadline = In(std::chrono::seconds(60));
  const Channel channel = ConnectAuthenticated([&] { return Dial(job.address(), deadline); },
                                               {.credentials = SampleCredentials()}, deadline)
                              .value();
  // The last two are tcpi_bytes_acked and tcpi_bytes_received, which glibc omits.
  std::array<std::uint64_t, 17> info{};
  socklen_t size = sizeof(info);
  EXPECT_EQ(getsockopt(channel.fd(), IPPROTO_TCP, TCP_INFO, &info, &size), 0);
  return info[15] + info[16];
}

// Includes a header and a tag for each TLS record.
std::uint64_t BytesOnTheWire(std::size_t bytes) { return bytes + 22 * (1 + bytes / (16u << 10)); }

// Gives rank 0 the records of all ranks, and keeps its reply.
class RecordedBootstrapStore final : public bootstrap::BootstrapStore {
 public:
  explicit RecordedBootstrapStore(std::function<std::string(int rank)> host_of)
      : host_of_(std::move(host_of)) {}

  Result<std::vector<bootstrap::RankRecord>> Gather(const bootstrap::RankRecord& own) override {
    std::vector<bootstrap::RankRecord> records(static_cast<std::size_t>(own.size), own);
    for (int rank = 0; bootstrap::RankRecord & record : records) {
      record.host = host_of_(rank);
      record.rank = rank++;
    }
    return records;
  }
  Status Reply(const std::string& text) override {
    reply_ = text;
    return Status::Ok();
  }
  Result<std::string> Request(const bootstrap::RankRecord&) override { return reply_; }
  void PublishError(const std::string& message) override { ADD_FAILURE() << message; }
  void Clear() override {}

  const std::string& reply() const { return reply_; }

 private:
  const std::function<std::string(int rank)> host_of_;
  std::string reply_;
};

struct LargeJob {
  int ranks_per_host = 1;
  bool is_cyclic = false;  // consecutive ranks are on different hosts
};

// Rank 0 also runs the store, as it does without horarun.
class LargeJobTest : public ::testing::TestWithParam<LargeJob> {
 protected:
  // Only consecutive ranks form a host's group.
  int local_size() const { return GetParam().is_cyclic ? 1 : GetParam().ranks_per_host; }

  std::string HostOf(int rank) const {
    const int hosts = kLargeJobRanks / GetParam().ranks_per_host;
    const int host = GetParam().is_cyclic ? rank % hosts : rank / GetParam().ranks_per_host;
    return fmt::format("worker-{:05}.training.example.org", host);
  }

  std::string InfoOf(int rank) const {
    const int host = rank / local_size();
    const int local_rank = rank % local_size();
    return Encode(RankInfo{.version = "10.10.10",
                           .local_rank = local_rank,
                           .local_size = local_size(),
                           .host = HostOf(rank),
                           .address = fmt::format("[2001:db8::{0:x}]:{1},10.{2}.{3}.1:{1}", host,
                                                  40000 + local_rank, host / 256, host % 256),
                           .rendezvous = local_rank == 0 ? fmt::format("hora-{:032x}", host) : "",
                           .backend = "tcp",
                           .data_plane = "tls",
                           .rack = fmt::format("rack-{}", host / 40)});
  }

  // Rank 0 gathers the records of the ranks, and replies to each with the layout of the hosts.
  void Bootstrap() {
    const auto store =
        std::make_shared<RecordedBootstrapStore>([this](int rank) { return HostOf(rank); });
    const auto run = [&](int rank) {
      return bootstrap::Rendezvous({.store = store,
                                    .environment = {{"HORA_NETWORK_INTERFACES", "lo"}},
                                    .launcher = "c10d",
                                    .address = "127.0.0.1"})
          .Run({.rank = rank, .size = kLargeJobRanks});
    };
    ASSERT_TRUE(run(0));
    const Result<bootstrap::Bootstrap> last = run(kLargeJobRanks - 1);
    ASSERT_TRUE(last) << last.error().ToString();
    EXPECT_EQ(last->topology.local_size, local_size());
    EXPECT_EQ(last->hosts.empty(), !GetParam().is_cyclic);
    sent_[0] += kLargeJobRanks * store->reply().size();
  }

  // Checks that every rank gets all payloads, from the store or from a parent that has them.
  void RunRendezvous(const std::vector<std::string>& payloads, std::uint64_t send_limit) {
    const int size = static_cast<int>(payloads.size());
    std::optional<RendezvousState::Outcome> completed;
    for (int rank = 0; const std::string& payload : payloads) {
      const auto id = static_cast<std::uint64_t>(rank);
      completed = state_.Arrive(id, {.rank = rank, .size = size, .client = id, .payload = payload},
                                "", Now());
      ++rank;
    }
    std::vector<bool> has_all(payloads.size());
    int fan_out = 0;
    for (const auto& [members, reply] : PlanReplies(std::move(completed.value()), send_limit)) {
      const Frame frame = EncodeStoreMessage(reply).value();
      sent_[0] += members.size() * BytesOnTheWire(frame->size());
      const StoreMessage decoded =
          DecodeStoreMessage(std::span(*frame).subspan(kFrameLengthBytes)).value();
      const RendezvousResult result =
          ReadReply(std::get<RendezvousReply>(decoded), static_cast<int>(members[0]), size).value();
      fan_out = result.relay_fan_out;
      const bool is_complete = result.payloads == payloads;
      for (const std::uint64_t member : members) {
        has_all[member] = is_complete;
        const auto parent = RelayTree{size, fan_out}.ParentOf(static_cast<int>(member));
        if (!parent) continue;
        EXPECT_EQ(result.payloads, std::vector{payloads[static_cast<std::size_t>(*parent)]});
      }
    }
    const std::uint64_t bytes_per_child =
        handshake_bytes_ +
        BytesOnTheWire(EncodeStoreMessage(RendezvousReply{1, payloads}).value()->size());
    for (std::size_t rank = 0; rank < payloads.size(); ++rank) {
      ASSERT_TRUE(has_all[rank]) << rank;
      for (const int child : RelayTree{size, fan_out}.ChildrenOf(static_cast<int>(rank))) {
        has_all[static_cast<std::size_t>(child)] = true;
        sent_[rank] += bytes_per_child;
      }
    }
  }

  // The steps of FormJobGroup and JobNetwork::Open, in which the first rank of each host greets
  // `greeted_hosts` others.
  void FormGroup(int size, int greeted_hosts) {
    const auto ranks = static_cast<std::size_t>(size);
    sent_[0] += ranks * handshake_bytes_;
    std::vector<std::string> infos;
    for (int rank = 0; rank < size; ++rank) infos.push_back(InfoOf(rank));
    RunRendezvous(infos, JobGroupOptions().send_limit);
    for (std::size_t rank = 0; rank < ranks; rank += static_cast<std::size_t>(local_size())) {
      sent_[rank] += static_cast<std::size_t>(greeted_hosts) * handshake_bytes_;
    }
    RunRendezvous(std::vector<std::string>(ranks, "="), /*send_limit=*/0);
  }

  std::uint64_t TakeMostSentBytes() {
    const std::uint64_t most = std::ranges::max(sent_);
    std::ranges::fill(sent_, 0);
    std::printf("the busiest rank sends %.1f MB\n", static_cast<double>(most) / 1e6);
    return most;
  }

 private:
  const std::uint64_t handshake_bytes_ = MeasureHandshakeBytes();
  RendezvousState state_{0};
  std::vector<std::uint64_t> sent_ = std::vector<std::uint64_t>(kLargeJobRanks);  // by rank
};

TEST_P(LargeJobTest, NoRankSendsMoreThan100MegabytesToStartOrToRecover) {
  Bootstrap();
  FormGroup(kLargeJobRanks, /*greeted_hosts=*/Tunables().tree_fan_out + 1);
  EXPECT_LE(TakeMostSentBytes(), kMaxBytesPerRank);

  const int survivors = kLargeJobRanks - GetParam().ranks_per_host;
  FormGroup(survivors, /*greeted_hosts=*/survivors / local_size() - 1);
  EXPECT_LE(TakeMostSentBytes(), kMaxBytesPerRank);
}

INSTANTIATE_TEST_SUITE_P(Layouts, LargeJobTest,
                         ::testing::Values(LargeJob{.ranks_per_host = 8},
                                           LargeJob{.ranks_per_host = 1},
                                           LargeJob{.ranks_per_host = 8, .is_cyclic = true}),
                         [](const auto& test) {
                           return fmt::format("{}PerHost{}", test.param.ranks_per_host,
                                              test.param.is_cyclic ? "Cyclic" : "");
                         });

}  // namespace
}  // namespace hora
