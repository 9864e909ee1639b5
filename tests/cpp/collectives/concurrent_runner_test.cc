#include "hora/collectives/network/concurrent_runner.h"

#include <vector>

#include "collectives/tcp_ranks.h"
#include "support/deadline.h"

namespace hora {
namespace concurrent_runner_test {

// One rank, whose owner sums `values` in place and never polls the transport.
class Owner {
 public:
  Owner(Transport& transport, int rank, std::size_t elements)
      : values_(elements, static_cast<float>(rank + 1)),
        runner_(transport, 1, {.rank = rank, .layout = SingleRankHosts(2)},
                [this] { bell_.Wake(); }) {
    runner_.Start(Call());
    runner_.Progress(finished_);
  }

  NetworkCall Call() {
    const ByteStream stream({std::as_writable_bytes(std::span(values_))});
    return {.operation = 1,
            .call = AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), 2, stream, stream)};
  }
  bool AwaitAttention() {
    const TimePoint deadline = In(std::chrono::seconds(30));
    const auto is_needed = [this] { return runner_.NeedsAttention(); };
    while (!is_needed() && Now() < deadline)
      bell_.SleepUnless(is_needed, Sleep::kWaiting, deadline);
    return is_needed();
  }
  void Finish() {
    while (finished_.empty() && AwaitAttention()) runner_.Progress(finished_);
    ASSERT_EQ(finished_.size(), 1u);
    EXPECT_EQ(finished_[0].status, Status::Ok());
    EXPECT_TRUE(values_ == std::vector<float>(values_.size(), 3));
  }
  ConcurrentRunner& runner() { return runner_; }

 private:
  std::vector<float> values_;
  std::vector<FinishedCall> finished_;
  Doorbell bell_;
  ConcurrentRunner runner_;
};

// Rank 1 starts first, and its owner does nothing until rank 0 has the result. That result needs
// the reductions of rank 1, and more chunks than its window holds.
TEST(ConcurrentRunner, CallAdvancesWithoutItsOwner) {
  constexpr std::size_t kElements = kMiB / 4;
  const auto transports = LoopbackTransports(2);
  Owner sleeping(*transports[1], 1, kElements);
  Owner working(*transports[0], 0, kElements);
  working.Finish();
  sleeping.Finish();
}

TEST(ConcurrentRunner, RestartKeepsAFinishedCall) {
  const auto transports = LoopbackTransports(2);
  Owner sleeping(*transports[1], 1, 1);
  Owner working(*transports[0], 0, 1);
  working.Finish();
  const TimePoint deadline = In(std::chrono::seconds(30));
  while (!sleeping.runner().AwaitedRanks(1).empty() && Now() < deadline) YieldCore();
  sleeping.runner().Restart(sleeping.Call());
  sleeping.Finish();
}

}  // namespace concurrent_runner_test
}  // namespace hora
