#include "hora/collectives/network/concurrent_runner.h"

#include <optional>
#include <vector>

#include "collectives/tcp_ranks.h"
#include "support/deadline.h"
#include "support/paused_page.h"

namespace hora {
namespace concurrent_runner_test {

NetworkCall SumInPlace(std::uint64_t operation, std::vector<float>& values) {
  const ByteStream stream({std::as_writable_bytes(std::span(values))});
  return {.operation = operation,
          .call = AllreduceCall(Params(DType::kFloat32, ReduceOp::kSum), 2, stream, stream)};
}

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

  NetworkCall Call() { return SumInPlace(1, values_); }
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

// Two ranks with four threads each. A thread of rank 0 is paused in the first sum of operation 2.
class PausedSum : public testing::Test {
 protected:
  void SetUp() override {
    for (Owner& owner : owners_) owner.Finish();
    // Rank 0 adds the first half of each chunk, and does not read it before.
    page_.emplace(paused_[0].data());
    for (const int rank : {0, 1}) Start(rank, SumInPlace(2, paused_[rank]));
    ASSERT_TRUE(page_->AwaitThread());
  }

  // The transport's threads continue the call. Rank 1 sends no operand before its own start.
  void Start(int rank, NetworkCall call) {
    owners_[rank].runner().Start(std::move(call));
    owners_[rank].runner().Progress(finished_[rank]);
  }
  bool AwaitFinished(std::size_t calls) {
    return Eventually([&] {
      for (const int rank : {0, 1}) owners_[rank].runner().Progress(finished_[rank]);
      // The paused thread may be the one that watches the sockets.
      transports_[0]->Progress();
      return finished_[0].size() == calls && finished_[1].size() == calls;
    });
  }

  const std::vector<std::shared_ptr<TcpTransport>> transports_ =
      LoopbackTransports(2, SecurityMode::kTls, kLongTimeout, /*omits_zeros=*/true, /*threads=*/4);
  std::vector<float> paused_[2] = {std::vector<float>(kMiB, 1), std::vector<float>(kMiB, 2)};
  std::vector<FinishedCall> finished_[2];
  Owner owners_[2] = {{*transports_[0], 0, 1}, {*transports_[1], 1, 1}};
  std::optional<PausedPage> page_;
};

TEST_F(PausedSum, OtherThreadsFinishALaterCall) {
  std::vector<float> later[2] = {std::vector<float>(kMiB, 3), std::vector<float>(kMiB, 4)};
  for (const int rank : {0, 1}) Start(rank, SumInPlace(3, later[rank]));
  ASSERT_TRUE(AwaitFinished(1));
  EXPECT_EQ(finished_[0][0].operation, 3u);
  EXPECT_TRUE(later[0] == std::vector<float>(kMiB, 7));
  page_->Resume();
  ASSERT_TRUE(AwaitFinished(2));
  EXPECT_TRUE(paused_[1] == std::vector<float>(kMiB, 3));
}

TEST_F(PausedSum, CancelWaitsForTheThreadThatAdds) {
  EXPECT_TRUE(page_->IsAwaitedBy([&] { owners_[0].runner().Cancel(2); }));
  std::vector<float>().swap(paused_[0]);  // the sanitizers report any later access
}

}  // namespace concurrent_runner_test
}  // namespace hora
