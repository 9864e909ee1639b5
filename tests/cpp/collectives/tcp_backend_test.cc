// Tests TcpBackend: conformance, algorithm selection and network failures.
#include <atomic>

#include "collectives/tcp_ranks.h"
#include "hora/base/int_math.h"
#include "hora/collectives/tcp/algorithms.h"

namespace hora {
namespace {

constexpr Duration kSoon = std::chrono::seconds(2);

struct Case {
  int size = 1;
  SecurityMode security_mode = SecurityMode::kChecksum;
};

std::string NameOfCase(const testing::TestParamInfo<Case>& tested) {
  return std::to_string(tested.param.size) +
         SecurityModeName({tested.param.security_mode, tested.index});
}

class TcpConformance : public testing::TestWithParam<Case> {};

TEST_P(TcpConformance, Conforms) {
  TcpRanks group(GetParam().size, GetParam().security_mode);
  ExpectConformance(group,
                    {.in_rank_order = GetParam().size < 5, .edges = {10 * kKiB, 130 * kKiB}});
}

INSTANTIATE_TEST_SUITE_P(Ranks, TcpConformance,
                         testing::Values(Case{1}, Case{2}, Case{3}, Case{4}, Case{5},
                                         Case{2, SecurityMode::kTls}, Case{3, SecurityMode::kTls}),
                         NameOfCase);

std::vector<float> Ones(std::size_t bytes) { return std::vector<float>(bytes / sizeof(float), 1); }

CollectiveCall InPlaceSum(std::vector<float>& values, int size) {
  const ByteStream stream({std::as_writable_bytes(std::span(values))});
  return AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), size, stream, stream);
}

TEST(TcpBackend, ConformsWithRecursiveDoubling) {
  TcpRanks group(11);
  const Conformance small{.in_rank_order = true, .edges = {256}};
  ExpectAllreduces(group, small);
  ExpectAbsentRanks(group, small);
  ExpectBroadcasts(group, small);
}

TEST(TcpBackend, TransfersLargeMessagesInLargeGroup) {
  TcpRanks group(11);
  const Conformance large{.in_rank_order = true, .edges = {20 * kKiB}};
  ExpectAllgathers(group, large);
  ExpectAlltoalls(group, large);
}

// Uses integer values, so that the result does not depend on the reduction order.
template <class T>
void ExpectRingResult(TcpRanks& group, DType dtype, ReduceOp op, T expected) {
  constexpr std::size_t kBytes = 5 * kTcpRingMinSliceBytes + 72;
  group.RunOk([&](int rank, CollectiveBackend& backend) {
    std::vector<T> values(kBytes / sizeof(T), static_cast<T>(rank + 1));
    values.back() = 2;
    const ByteStream stream({std::as_writable_bytes(std::span(values))});
    CollectiveCall call = AllreduceCall(Params(dtype, op), group.size(), stream, stream);
    Status status = backend.Execute(call);
    EXPECT_EQ(values.front(), expected) << ToString(dtype) << ' ' << ToString(op);
    EXPECT_TRUE(
        std::all_of(values.begin(), values.end() - 1, [&](T value) { return value == expected; }));
    return status;
  });
}

TEST(TcpBackend, RingAllreduceIsCorrect) {
  TcpRanks group(5);
  ExpectRingResult<float>(group, DType::kFloat32, ReduceOp::kAverage, 3);
  ExpectRingResult<float>(group, DType::kFloat32, ReduceOp::kProduct, 120);
  ExpectRingResult<double>(group, DType::kFloat64, ReduceOp::kSum, 15);
  ExpectRingResult<std::uint8_t>(group, DType::kUInt8, ReduceOp::kProduct, 120);
  ExpectRingResult<std::int16_t>(group, DType::kInt16, ReduceOp::kMin, 1);
  ExpectRingResult<std::int64_t>(group, DType::kInt64, ReduceOp::kMax, 5);
  // does not use the ring
  ExpectRingResult<std::int8_t>(group, DType::kInt8, ReduceOp::kAverage, 3);
}

// The lower bound for an allreduce is 2 (n - 1) / n times the message size per rank.
TEST(TcpBackend, AllreduceSendsMinimumBytes) {
  constexpr std::size_t kBytes = 960 * kKiB;
  for (const int size : {2, 3, 4, 5, 6}) {
    TcpRanks group(size);
    group.RunOk([&](int, CollectiveBackend& backend) {
      auto values = Ones(kBytes);
      CollectiveCall call = InPlaceSum(values, size);
      return backend.Execute(call);
    });
    for (int rank = 0; rank < size; ++rank) {
      const auto minimum = static_cast<double>(2 * kBytes * (size - 1)) / size;
      EXPECT_NEAR(static_cast<double>(group.backend(rank).sent_bytes()), minimum, 0.001 * minimum);
    }
  }
}

TEST(TcpBackend, ReducesBatchOfManySmallTensors) {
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

// A peer disconnects after a given number of bytes. The others must fail promptly with its address.
TEST_P(TcpLoss, PeerDisconnectFailsAllRanksPromptly) {
  const auto [size, security_mode] = GetParam();
  for (const std::size_t point :
       {std::size_t{0}, std::size_t{1}, std::size_t{77}, 40 * kKiB, 300 * kKiB, kMiB, 3 * kMiB}) {
    SCOPED_TRACE(point);
    std::atomic<std::size_t> yields{0};
    TcpRanks* group_pointer = nullptr;
    // The last rank disconnects once it has sent `point` bytes.
    const auto options_of = [&](int rank) {
      TcpBackendOptions options = TcpRanks::DefaultOptions(rank);
      if (rank != size - 1) return options;
      options.preemption.requested = [&] {
        return group_pointer->backend(size - 1).sent_bytes() >= point;
      };
      options.preemption.yield = [&] {
        ++yields;
        group_pointer->CloseSocketsOf(size - 1);
        return Status(StatusCode::kShutDown, "this rank leaves");
      };
      return options;
    };
    TcpRanks group(size, security_mode, options_of);
    group_pointer = &group;
    const TimePoint start = SteadyClock::Instance().Now();
    const auto statuses = group.Run([&](int, CollectiveBackend& backend) {
      auto values = Ones(4 * kMiB);
      Status status;
      for (int i = 0; status.ok() && i < 100; ++i) {
        CollectiveCall call = InPlaceSum(values, size);
        status = backend.Execute(call);
      }
      CollectiveCall call = InPlaceSum(values, size);
      EXPECT_EQ(backend.Execute(call), status) << "a failure is final";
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
                         testing::Values(Case{2}, Case{3}, Case{5}, Case{3, SecurityMode::kTls}),
                         NameOfCase);

TEST(TcpBackend, ReportsAbortReasonInsteadOfSocketError) {
  std::atomic<bool> peer_died{false};
  TcpRanks group(2, SecurityMode::kChecksum, [&](int rank) {
    TcpBackendOptions options = TcpRanks::DefaultOptions(rank);
    options.abort_reason = [&] {
      return peer_died ? Status(StatusCode::kPeerFailed, "rank 1 was killed by signal 9")
                       : Status();
    };
    return options;
  });
  group.CloseSocketsOf(1);
  std::jthread aborter([&] { peer_died = true; });  // may run before or during Execute
  auto values = Ones(64);
  CollectiveCall call = InPlaceSum(values, 2);
  EXPECT_EQ(group.backend(0).Execute(call).message(), "rank 1 was killed by signal 9");
  EXPECT_EQ(group.backend(0).Execute(call).message(), "rank 1 was killed by signal 9");
}

TEST(TcpBackend, AbortReasonFailsCallWithOpenSockets) {
  TcpRanks group(2, SecurityMode::kChecksum, [&](int rank) {
    TcpBackendOptions options = TcpRanks::DefaultOptions(rank);
    options.abort_reason = [] { return Status(StatusCode::kShutDown, "the job has ended"); };
    return options;
  });
  auto values = Ones(kMiB);
  CollectiveCall call = InPlaceSum(values, 2);
  EXPECT_EQ(group.backend(0).Execute(call).message(), "the job has ended");
}

TEST(TcpBackend, StallErrorListsProgressOfEachPeer) {
  TcpRanks group(3, SecurityMode::kChecksum, [&](int rank) {
    TcpBackendOptions options = TcpRanks::DefaultOptions(rank);
    options.names = RankMap({4, 5, 6});
    options.timeout = std::chrono::milliseconds(50);
    return options;
  });
  auto values = Ones(400);
  CollectiveCall call = InPlaceSum(values, 3);
  const Status status = group.backend(0).Execute(call);
  EXPECT_EQ(status.code(), StatusCode::kStalled);
  EXPECT_NE(status.message().find("rank 6 (has sent 0 of 400 bytes"), std::string::npos)
      << status.message();
}

TEST(TcpBackend, YieldsToUrgentWorkWhileWaiting) {
  std::atomic<int> yields{0};
  TcpRanks group(2, SecurityMode::kChecksum, [&](int rank) {
    TcpBackendOptions options = TcpRanks::DefaultOptions(rank);
    if (rank == 1) return options;
    options.preemption.requested = [&] { return yields == 0; };
    options.preemption.yield = [&] {
      ++yields;
      return Status::Ok();
    };
    return options;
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
