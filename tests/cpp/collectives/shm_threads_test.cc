// Tests that collectives give the same bits with any number of threads.
#include "collectives/operands.h"
#include "collectives/shm_group.h"
#include "support/status_assertions.h"

namespace hora {
namespace {

constexpr int kThreadedRanks = 3;
constexpr std::size_t kLargeElements = ParallelRanges::kMinCallBytes / 2 + 1001;  // of 16 bits

// Rank r has r + 1 threads.
class ShmThreads : public ::testing::Test {
 protected:
  ShmThreads() {
    for (int rank = 0; rank < kThreadedRanks; ++rank) {
      const auto pool = rank > 0 ? std::make_shared<ThreadPool>(rank + 1) : nullptr;
      idle_.push_back(std::make_unique<ThreadPool::IdleScope>(pool.get()));
      backends_.push_back(std::make_unique<ShmBackend>(
          board_,
          ShmLaneOptions{.rank = rank, .wait = {.spins = 0}, .threads = pool, .min_own_cores = 2}));
    }
  }

  // Runs body(rank, input, execute) on all ranks. The input is split into 40 segments.
  template <class Body>
  void OnAllRanks(const Body& body) {
    std::vector<std::jthread> threads;
    for (int rank = 0; rank < kThreadedRanks; ++rank) {
      threads.emplace_back([&, rank] {
        SegmentedBuffer input(operands_[rank], 40, 2, rank);
        body(rank, input, [&](CollectiveCall call) { EXPECT_OK(backends_[rank]->Execute(call)); });
      });
    }
  }

  static std::vector<SegmentedBuffer> Outputs(std::size_t count) {
    return std::vector(count, SegmentedBuffer(Bytes(2 * kLargeElements), 7, 2, 9));
  }

  const OpParams params_ = Params(DType::kBFloat16, ReduceOp::kAverage, 0.5, 1.25);
  const std::vector<Bytes> operands_ =
      RandomOperands(DType::kBFloat16, kLargeElements, kThreadedRanks, 1);
  const std::shared_ptr<Board> board_ =
      Board::Create({.size = kThreadedRanks, .window_bytes = 512u << 10}).value();
  std::vector<std::unique_ptr<ShmBackend>> backends_;
  std::vector<std::unique_ptr<ThreadPool::IdleScope>> idle_;
};

TEST_F(ShmThreads, ReductionsMatchOneKernelCall) {
  const Bytes expected = Expected(params_, operands_, kThreadedRanks);
  OnAllRanks([&](int, SegmentedBuffer& input, const auto& execute) {
    std::vector<SegmentedBuffer> out = Outputs(2);
    execute(AllreduceCall(params_, kThreadedRanks, input.Stream(), out[0].Stream()));
    execute(
        ReducescatterCall(params_, std::vector(kThreadedRanks, input.Stream()), out[1].Stream()));
    execute(AllreduceCall(params_, kThreadedRanks, input.Stream(), input.Stream()));
    EXPECT_TRUE(out[0].Contents() == expected);
    EXPECT_TRUE(out[1].Contents() == expected);
    EXPECT_TRUE(input.Contents() == expected);
  });
}

TEST_F(ShmThreads, CopiesDeliverEveryByte) {
  OnAllRanks([&](int, SegmentedBuffer& input, const auto& execute) {
    std::vector<SegmentedBuffer> gathered = Outputs(kThreadedRanks);
    std::vector<SegmentedBuffer> exchanged = Outputs(kThreadedRanks);
    execute(AllgatherCall(input.Stream(), StreamsOf(gathered)));
    execute(AlltoallCall(
        std::vector<std::uint64_t>(kThreadedRanks * kThreadedRanks, 2 * kLargeElements),
        std::vector(kThreadedRanks, input.Stream()), StreamsOf(exchanged)));
    execute(BroadcastCall(1, kThreadedRanks, input.Stream(), input.Stream()));
    for (int rank = 0; rank < kThreadedRanks; ++rank) {
      EXPECT_TRUE(gathered[rank].Contents() == operands_[rank]);
      EXPECT_TRUE(exchanged[rank].Contents() == operands_[rank]);
    }
    EXPECT_TRUE(input.Contents() == operands_[1]);
  });
}

TEST(ParallelRanges, SplitsOnlyLargeCallsOfAnIdleProgram) {
  const auto pool = std::make_shared<ThreadPool>(4);
  ParallelRanges ranges(pool);
  const auto threads_for = [&](std::size_t call_bytes, std::size_t range_bytes) {
    Bytes memory(call_bytes);
    ranges.Begin(BroadcastCall(0, 1, ByteStream({memory}), ByteStream({memory})));
    return ranges.ThreadsFor(range_bytes, 1);
  };
  constexpr std::size_t kLarge = ParallelRanges::kMinCallBytes;
  EXPECT_EQ(threads_for(kLarge, kLarge), 1);
  const ThreadPool::IdleScope idle(pool.get());
  EXPECT_EQ(threads_for(kLarge, kLarge), 4);
  EXPECT_EQ(threads_for(kLarge, 2 * ParallelRanges::kMinBytesPerThread), 2);
  EXPECT_EQ(threads_for(kLarge - 1, kLarge - 1), 1);
}

}  // namespace
}  // namespace hora
