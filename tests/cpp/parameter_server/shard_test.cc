#include "hora/parameter_server/shard.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <array>

namespace hora {
namespace {

constexpr UpdateRule kSgd{.kind = UpdateRule::Kind::kSgd, .lr = 1};

// A one-element shard that starts at 0, and its workers.
class TestShard {
 public:
  TestShard(std::uint32_t count, std::uint32_t staleness, bool damps = false)
      : workers(count, staleness, damps),
        shard({.values = {0}, .moments = {}, .updates = 0},
              {.next = std::vector<std::uint64_t>(count), .updated = 0}) {}

  // Pushes a value and returns the workers that may continue.
  std::vector<std::uint32_t> Push(std::uint32_t worker, std::uint64_t step, float number,
                                  double weight = 1, const UpdateRule& rule = {}) {
    shard.AddPush(
        {.worker = worker, .step = step, .weight = weight, .rule = rule, .data = {&number, 1}},
        workers);
    return Ready();
  }
  std::vector<std::uint32_t> Ready() {
    std::vector<std::uint32_t> ready;
    for (const Shard::Waiting& waiter : shard.TakeReady(workers)) {
      shard.MarkReceived(waiter.worker);
      ready.push_back(waiter.worker);
    }
    std::sort(ready.begin(), ready.end());
    return ready;
  }
  float value() const { return shard.state().values[0]; }

  WorkerSet workers;
  Shard shard;
};

using Workers = std::vector<std::uint32_t>;

TEST(Shard, SynchronousPushesFormOneUpdate) {
  TestShard test(3, 0);
  EXPECT_EQ(test.Push(0, 0, 3), Workers{});
  EXPECT_EQ(test.Push(2, 0, 6), Workers{});
  EXPECT_EQ(test.value(), 0);
  EXPECT_EQ(test.shard.Behind(test.workers, 0), Workers{1});
  EXPECT_EQ(test.Push(1, 0, 0, 2), (Workers{0, 1, 2}));
  EXPECT_EQ(test.value(), 2.25f);  // (3 + 6 + 2 · 0) / 4
  EXPECT_EQ(test.shard.state().updates, 1u);
}

TEST(Shard, StepsMayStartAboveZero) {
  TestShard test(2, 0);
  EXPECT_EQ(test.Push(0, 500, 2), Workers{});
  EXPECT_EQ(test.Push(1, 500, 4), (Workers{0, 1}));
  EXPECT_EQ(test.value(), 3);
}

TEST(Shard, StalenessBoundsTheLeadOfAWorker) {
  TestShard test(2, 2);
  EXPECT_EQ(test.Push(0, 0, 1), Workers{0});
  EXPECT_EQ(test.Push(0, 1, 1), Workers{0});
  EXPECT_EQ(test.Push(0, 2, 1), Workers{});
  EXPECT_EQ(test.shard.Behind(test.workers, 2), Workers{1});
  EXPECT_EQ(test.Push(1, 0, 1), (Workers{0, 1}));
  EXPECT_EQ(test.value(), 2);  // each push counts half
}

TEST(Shard, UnboundedStalenessNeverWaits) {
  TestShard test(2, kUnbounded);
  for (std::uint64_t step = 0; step < 100; ++step) EXPECT_EQ(test.Push(0, step, 1), Workers{0});
  EXPECT_EQ(test.value(), 50);
}

TEST(Shard, RepeatedPushIsAppliedOnceAndAnswered) {
  for (const std::uint32_t staleness : {0u, 3u}) {
    TestShard test(1, staleness);
    for (int i = 0; i < 3; ++i) EXPECT_EQ(test.Push(0, 7, 1), Workers{0});
    EXPECT_EQ(test.value(), 1);
  }
}

TEST(Shard, StalePushIsDamped) {
  TestShard test(2, kUnbounded, true);
  test.Push(0, 0, 2);
  EXPECT_EQ(test.value(), 1);
  test.Push(1, 0, 2);  // one missed update among two workers: not damped
  EXPECT_EQ(test.value(), 2);
  for (std::uint64_t step = 1; step < 8; ++step) test.Push(0, step, 0);
  test.Push(1, 1, 2);  // seven missed updates
  EXPECT_EQ(test.value(), 2.25f);
}

TEST(Shard, DepartedWorkerIsNotAwaited) {
  TestShard test(3, 0);
  test.Push(0, 4, 1);
  test.Push(1, 4, 3);
  test.workers.is_awaited[2] = false;
  EXPECT_EQ(test.Ready(), (Workers{0, 1}));
  EXPECT_EQ(test.value(), 2);
  test.workers.is_awaited = {false, false, false};
  EXPECT_EQ(test.Ready(), Workers{});
  test.workers.is_awaited = {true, true, true};
  test.Push(0, 5, 3);
  test.Push(1, 5, 3);
  EXPECT_EQ(test.Push(2, 5, 3), (Workers{0, 1, 2}));
  EXPECT_EQ(test.value(), 5);
}

TEST(Shard, StepWithZeroTotalWeightChangesNothing) {
  TestShard test(2, 0);
  test.Push(0, 0, 1, 0, kSgd);
  EXPECT_EQ(test.Push(1, 0, 1, 0, kSgd), (Workers{0, 1}));
  EXPECT_EQ(test.shard.state().updates, 0u);
}

TEST(Shard, EmptyPushMeansZeros) {
  for (const std::uint32_t staleness : {0u, 3u}) {
    TestShard test(1, staleness);
    test.Push(0, 0, 8);
    UpdateRule decays = kSgd;
    decays.weight_decay = 0.5;
    test.shard.AddPush({.worker = 0, .step = 1, .rule = decays}, test.workers);
    test.Ready();
    EXPECT_EQ(test.value(), 4);
  }
}

// Pushes that are not yet applied are not saved; their workers resend them.
TEST(Shard, SavedClocksExcludeUnappliedPushes) {
  TestShard test(2, 0);
  test.Push(0, 0, 1);
  test.Push(1, 0, 1);
  test.Push(0, 1, 1);
  EXPECT_EQ(test.shard.clocks().next, (std::vector<std::uint64_t>{1, 1}));
  TestShard restored(2, 0);
  restored.shard = Shard(test.shard.state(), test.shard.clocks());
  restored.Push(0, 1, 1);
  EXPECT_EQ(restored.Push(1, 1, 1), (Workers{0, 1}));
  EXPECT_EQ(restored.value(), 2);
}

}  // namespace
}  // namespace hora
