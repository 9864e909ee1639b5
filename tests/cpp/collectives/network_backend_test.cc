// Tests NetworkBackend over real connections: conformance and network failures.
#include "hora/collectives/network/network_backend.h"

#include <atomic>
#include <cmath>

#include "collectives/tcp_ranks.h"
#include "hora/base/int_math.h"
#include "support/reset_connection.h"

namespace hora {
namespace {

constexpr Duration kSoon = std::chrono::seconds(2);

struct Case {
  int size = 1;
  SecurityMode security_mode = SecurityMode::kChecksum;
  int threads = 1;
};

std::string NameOfCase(const testing::TestParamInfo<Case>& tested) {
  return std::to_string(tested.param.size) +
         SecurityModeName({tested.param.security_mode, tested.index}) +
         (tested.param.threads > 1 ? "Threads" : "");
}

class TcpConformance : public testing::TestWithParam<Case> {};

TEST_P(TcpConformance, Conforms) {
  TcpRanks group(GetParam().size, GetParam().security_mode, {}, GetParam().threads);
  ExpectConformance(group,
                    {.in_rank_order = GetParam().size <= 3, .edges = {10 * kKiB, 130 * kKiB}});
}

INSTANTIATE_TEST_SUITE_P(Ranks, TcpConformance, testing::Values(Case{2, SecurityMode::kTls}),
                         NameOfCase);
INSTANTIATE_TEST_SUITE_P(RanksExtended, TcpConformance,
                         testing::Values(Case{1}, Case{2}, Case{3}, Case{4}, Case{5},
                                         Case{3, SecurityMode::kTls},
                                         Case{3, SecurityMode::kChecksum, 4}),
                         NameOfCase);

std::vector<float> Ones(std::size_t bytes) { return std::vector<float>(bytes / sizeof(float), 1); }

CollectiveCall InPlaceSum(std::vector<float>& values, int size) {
  const ByteStream stream({std::as_writable_bytes(std::span(values))});
  return AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), size, stream, stream);
}

TEST(NetworkBackendExtended, ConformsOnUnevenHosts) {
  TcpRanks group(HostLayout({2, 1, 3}));
  ExpectConformance(group, {.in_rank_order = false, .edges = {4 * kKiB, 40 * kKiB}});
}

TEST(NetworkBackendExtended, ConformsInALargeGroup) {
  TcpRanks group(11);
  const Conformance small{.in_rank_order = false, .edges = {256}};
  ExpectAllreduces(group, small);
  ExpectAbsentRanks(group, small);
  ExpectBroadcasts(group, small);
  const Conformance large{.in_rank_order = true, .edges = {20 * kKiB}};
  ExpectAllgathers(group, large);
  ExpectAlltoalls(group, large);
}

// A repair sends packed chunks from their copies. For the others, it reads the tensors themselves,
// which the call overwrites and the caller then frees.
TEST(NetworkBackend, LargeSumsInPlaceSurviveResets) {
  for (const auto& [ranks, threads] : {std::pair(2, 1), {4, 1}, {2, 4}, {3, 4}}) {
    const int size = ranks;
    Random random(1);
    int resets_left = 0;
    const auto reset = [&] {
      --resets_left;
      ResetAConnection(random);
      return Status::Ok();
    };
    const auto options_of = [&](EndpointWaiterOptions& options) {
      if (options.rank != 0) return;
      options.preemption = {[&] { return resets_left > 0 && random() % 4 == 0; }, reset};
    };
    TcpRanks group(size, SecurityMode::kTls, options_of, threads);
    group.RunOk([&](int rank, CollectiveBackend& backend) {
      for (int step = 0; step < 8; ++step) {
        if (rank == 0 && step > 0) resets_left = 2;
        std::vector<float> values(kMiB), expected(kMiB);
        for (std::size_t i = 0; i < values.size(); ++i) {
          // The exponents of the odd steps vary too widely for packing. All sums are exact.
          const std::uint64_t bits = Mix(i + step);
          const float unit = std::ldexp(static_cast<float>(bits % (1 << 20)),
                                        step % 2 == 0 ? 0 : static_cast<int>(bits >> 57) - 64);
          values[i] = unit * static_cast<float>(rank + 1);
          expected[i] = unit * static_cast<float>(size * (size + 1) / 2);
        }
        CollectiveCall call = InPlaceSum(values, size);
        if (Status status = backend.Execute(call); !status.ok()) return status;
        EXPECT_TRUE(values == expected) << "rank " << rank << " of " << size << ", step " << step;
      }
      return Status::Ok();
    });
  }
}

TEST(NetworkBackend, ReducesBatchOfManySmallTensors) {
  TcpRanks group(3);
  ExpectAllreduces(group, {.in_rank_order = true, .edges = {6 * kKiB}});
  group.RunOk([&](int, CollectiveBackend& backend) {
    std::vector<std::vector<float>> tensors(5000);
    std::vector<std::span<std::byte>> segments;
    for (std::size_t i = 0; i < tensors.size(); ++i) {
      tensors[i].assign(i % 90, static_cast<float>(i));
      if (i % 500 == 0) tensors[i].assign(20'000, static_cast<float>(i));
      segments.push_back(std::as_writable_bytes(std::span(tensors[i])));
    }
    const ByteStream stream(segments);
    CollectiveCall call =
        AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), group.size(), stream, stream);
    Status status = backend.Execute(call);
    for (std::size_t i = 0; i < tensors.size(); ++i) {
      for (const float value : tensors[i]) EXPECT_EQ(value, 3 * static_cast<float>(i));
    }
    return status;
  });
}

class TcpLoss : public testing::TestWithParam<Case> {};

// A peer disconnects after some steps of a call. The others must fail promptly with its address.
TEST_P(TcpLoss, PeerDisconnectFailsAllRanksPromptly) {
  const auto [size, security_mode, threads] = GetParam();
  for (const std::size_t point : {1u, 2u, 7u, 40u}) {
    SCOPED_TRACE(point);
    std::atomic<std::size_t> yields{0};
    std::size_t steps = 0;
    TcpRanks* group_pointer = nullptr;
    const auto options_of = [&](EndpointWaiterOptions& options) {
      if (options.rank != size - 1) return;
      options.preemption.requested = [&] { return ++steps >= point; };
      options.preemption.yield = [&] {
        ++yields;
        group_pointer->CloseSocketsOf(size - 1);
        return Status(StatusCode::kShutDown, "this rank leaves");
      };
    };
    TcpRanks group(size, security_mode, options_of, threads);
    group_pointer = &group;
    const TimePoint start = SteadyClock::Instance().Now();
    const auto statuses = group.Run([&](int rank, CollectiveBackend& backend) {
      auto values = Ones(4 * kMiB);
      Status status;
      for (int i = 0; status.ok() && i < 100; ++i) {
        CollectiveCall call = InPlaceSum(values, size);
        status = backend.Execute(call);
      }
      CollectiveCall call = InPlaceSum(values, size);
      EXPECT_EQ(backend.Execute(call), status) << "a failure is final";
      // A rank that already has all data of the lost peer waits only for the other ranks. In a job,
      // the engine of a failed rank ends that wait.
      if (rank != size - 1) group.CloseSocketsOf(rank);
      return status;
    });
    EXPECT_LT(SteadyClock::Instance().Now() - start, 5 * kSoon);
    EXPECT_EQ(yields, 1u);
    for (int rank = 0; rank + 1 < size; ++rank) {
      const Status& status = statuses[static_cast<std::size_t>(rank)];
      EXPECT_EQ(status.code(), StatusCode::kPeerFailed) << status.ToString();
      EXPECT_NE(status.message().find("127.0.0.1"), std::string::npos) << status.message();
    }
  }
}

INSTANTIATE_TEST_SUITE_P(Ranks, TcpLoss,
                         testing::Values(Case{3, SecurityMode::kTls},
                                         Case{3, SecurityMode::kTls, 4}),
                         NameOfCase);
INSTANTIATE_TEST_SUITE_P(RanksExtended, TcpLoss, testing::Values(Case{2}, Case{3}, Case{5}),
                         NameOfCase);

TEST(NetworkBackend, ReportsAbortReasonInsteadOfSocketError) {
  std::atomic<bool> peer_died{false};
  TcpRanks group(2, SecurityMode::kChecksum, [&](EndpointWaiterOptions& options) {
    options.abort_reason = [&] {
      return peer_died ? Status(StatusCode::kPeerFailed, "rank 1 was killed by signal 9")
                       : Status();
    };
  });
  group.CloseSocketsOf(1);
  std::jthread aborter([&] { peer_died = true; });  // may run before or during Execute
  auto values = Ones(64);
  CollectiveCall call = InPlaceSum(values, 2);
  EXPECT_EQ(group.backend(0).Execute(call).message(), "rank 1 was killed by signal 9");
  EXPECT_EQ(group.backend(0).Execute(call).message(), "rank 1 was killed by signal 9");
}

TEST(NetworkBackend, AbortReasonFailsCallWithOpenSockets) {
  TcpRanks group(2, SecurityMode::kChecksum, [&](EndpointWaiterOptions& options) {
    options.abort_reason = [] { return Status(StatusCode::kShutDown, "the job has ended"); };
  });
  auto values = Ones(kMiB);
  CollectiveCall call = InPlaceSum(values, 2);
  EXPECT_EQ(group.backend(0).Execute(call).message(), "the job has ended");
}

TEST(NetworkBackend, StallErrorNamesTheAwaitedRanks) {
  TcpRanks group(3, SecurityMode::kChecksum, [&](EndpointWaiterOptions& options) {
    options.global_ranks = RankMap({4, 5, 6});
    options.timeout = std::chrono::milliseconds(50);
  });
  auto values = Ones(400);
  CollectiveCall call = InPlaceSum(values, 3);
  const Status status = group.backend(0).Execute(call);
  EXPECT_EQ(status.code(), StatusCode::kStalled);
  EXPECT_NE(status.message().find("between rank 4 and ranks 5-6"), std::string::npos)
      << status.message();
}

TEST(NetworkBackend, YieldsToUrgentWorkWhileWaiting) {
  std::atomic<int> yields{0};
  TcpRanks group(2, SecurityMode::kChecksum, [&](EndpointWaiterOptions& options) {
    if (options.rank == 1) return;
    options.preemption.requested = [&] { return yields == 0; };
    options.preemption.yield = [&] {
      ++yields;
      return Status::Ok();
    };
  });
  group.RunOk([&](int rank, CollectiveBackend& backend) {
    if (rank == 1) {
      while (yields == 0) std::this_thread::yield();
    }
    auto values = Ones(16);
    CollectiveCall call = InPlaceSum(values, 2);
    return backend.Execute(call);
  });
  EXPECT_EQ(yields, 1);
}

}  // namespace
}  // namespace hora
