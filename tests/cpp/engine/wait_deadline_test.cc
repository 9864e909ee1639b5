// Tests that a wait returns at its deadline although a peer has stopped after the agreement.
#include <gtest/gtest.h>

#include <atomic>
#include <memory>
#include <string>
#include <vector>

#include "hora/base/cancellation.h"
#include "support/awaiting.h"
#include "support/rank_group.h"
#include "support/status_assertions.h"

namespace hora::testing {
namespace {

struct BlockedTransferCase {
  std::string name;
  int size = 2;
  std::vector<int> hosts;
  std::int64_t elements = 0;
};

// The last rank submits the allreduce "x", and then stops its engine until Resume.
class BlockedTransfer : public ::testing::TestWithParam<BlockedTransferCase> {
 protected:
  // Calls `body` on rank 0 with the handle of "x". The other ranks wait for "x".
  void Run(const std::function<void(RankContext&, std::shared_ptr<Handle>)>& body) {
    const BlockedTransferCase& param = GetParam();
    values_.assign(static_cast<std::size_t>(param.size),
                   std::vector<float>(static_cast<std::size_t>(param.elements), 1.0f));
    RunRanks({.size = param.size, .config = {}, .hosts = param.hosts}, [&](RankContext& rank) {
      std::shared_ptr<Handle> handle = rank.rank() == 0 ? nullptr : SubmitX(rank);
      ASSERT_OK(rank.Wait(rank.Barrier("submitted")));
      if (rank.rank() == rank.size() - 1) Stop(rank);
      if (rank.rank() != 0) return static_cast<void>(rank.Wait(handle));
      ASSERT_TRUE(Eventually([&] { return is_stopped_.load(); }));
      body(rank, SubmitX(rank));
    });
  }

  void Resume() { is_resumed_.store(true); }

  std::vector<std::vector<float>> values_;  // by rank

 private:
  std::shared_ptr<Handle> SubmitX(RankContext& rank) {
    const auto bytes =
        std::as_writable_bytes(std::span(values_[static_cast<std::size_t>(rank.rank())]));
    const Request request{.name = "x", .params = {.shape = {GetParam().elements}}};
    return rank.Submit(request, bytes, bytes, /*will_wait=*/true);
  }

  // The engine writes an input with its progress lock, so it reads no agreement meanwhile.
  void Stop(RankContext& rank) {
    TensorEntry entry;
    entry.request = {.name = "stop", .params = {.kind = OpKind::kBarrier}};
    entry.handle = std::make_shared<Handle>("stop");
    entry.write_input = [this] {
      is_stopped_.store(true);
      EXPECT_TRUE(Eventually([this] { return is_resumed_.load(); }));
    };
    ASSERT_OK(rank.set().Submit(std::move(entry), /*will_wait=*/true));
  }

  std::atomic<bool> is_stopped_{false};
  std::atomic<bool> is_resumed_{false};
};

// CTest label: tsan-ci
TEST_P(BlockedTransfer, WaitReturnsAtItsDeadlineAndTheOperationContinues) {
  Run([this](RankContext& rank, const std::shared_ptr<Handle>& handle) {
    const auto times_out = [&] {
      return rank.set().Wait(*handle, Now() + std::chrono::milliseconds(10)) ==
             WakeReason::kDeadline;
    };
    EXPECT_TRUE(Eventually([&] { return !times_out() || handle->times().is_agreed.load(); }));
    EXPECT_TRUE(times_out());
    EXPECT_TRUE(times_out());
    Resume();
    EXPECT_TRUE(Eventually([&] { return handle->done(); })) << "needs no further wait";
    EXPECT_OK(rank.Wait(handle));
    EXPECT_EQ(values_[0], std::vector(values_[0].size(), static_cast<float>(rank.size())));
  });
}

// CTest label: tsan-ci
TEST_P(BlockedTransfer, CancellationEndsTheShutdown) {
  Run([this](RankContext& rank, const std::shared_ptr<Handle>& handle) {
    {
      const CancellationScope cancellation([&] {
        return handle->times().is_agreed.load() ? Status(StatusCode::kShutDown, "") : Status::Ok();
      });
      EXPECT_OK(rank.set().Leave(std::chrono::hours(1)));
    }
    Resume();
    ASSERT_TRUE(handle->done());
    EXPECT_FALSE(handle->status().ok());
  });
}

// CTest label: tsan-ci
INSTANTIATE_TEST_SUITE_P(Layouts, BlockedTransfer,
                         ::testing::Values(BlockedTransferCase{"SmallOnOneHost", 2, {}, 4},
                                           BlockedTransferCase{"LargeOnOneHost", 2, {}, 1 << 19},
                                           BlockedTransferCase{"SmallOnTwoHosts", 2, {1, 1}, 4},
                                           BlockedTransferCase{
                                               "LargeOnTwoHosts", 2, {1, 1}, 1 << 19},
                                           BlockedTransferCase{"TwoColumns", 3, {1, 2}, 1 << 19}),
                         [](const auto& each) { return each.param.name; });

}  // namespace
}  // namespace hora::testing
