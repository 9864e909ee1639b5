#include "hora/parameter_server/shard.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <array>

namespace hora {
namespace {

constexpr UpdateRule kSgd{.kind = UpdateRule::Kind::kSgd, .lr = 1};

// A number that some workers share, which begins as 0.
class Shared {
 public:
  Shared(std::uint32_t count, std::uint32_t staleness, bool damps = false)
      : workers(count, staleness, damps),
        shard({.values = {0}, .moments = {}, .updates = 0},
              {.next = std::vector<std::uint64_t>(count), .updated = 0}) {}

  // Pushes a number; returns who may go on.
  std::vector<std::uint32_t> Push(std::uint32_t worker, std::uint64_t step, float number,
                                  double weight = 1, const UpdateRule& rule = {}) {
    shard.Take(
        {.worker = worker, .step = step, .weight = weight, .rule = rule, .data = {&number, 1}},
        workers);
    return Ready();
  }
  std::vector<std::uint32_t> Ready() {
    std::vector<std::uint32_t> ready;
    for (const Shard::Waiting& one : shard.TakeReady(workers)) {
      shard.Answered(one.worker);
      ready.push_back(one.worker);
    }
    std::sort(ready.begin(), ready.end());
    return ready;
  }
  float value() const { return shard.state().values[0]; }

  WorkerSet workers;
  Shard shard;
};

using Workers = std::vector<std::uint32_t>;

TEST(Shard, InStepAllPushesMakeOneUpdate) {
  Shared shared(3, 0);
  EXPECT_EQ(shared.Push(0, 0, 3), Workers{});
  EXPECT_EQ(shared.Push(2, 0, 6), Workers{});
  EXPECT_EQ(shared.value(), 0);
  EXPECT_EQ(shared.shard.Behind(shared.workers, 0), Workers{1});
  EXPECT_EQ(shared.Push(1, 0, 0, 2), (Workers{0, 1, 2}));
  EXPECT_EQ(shared.value(), 2.25f);  // (3 + 6 + 2 · 0) / 4
  EXPECT_EQ(shared.shard.state().updates, 1u);
}

TEST(Shard, AStepCountsFromWhereverAllBegin) {
  Shared shared(2, 0);
  EXPECT_EQ(shared.Push(0, 500, 2), Workers{});
  EXPECT_EQ(shared.Push(1, 500, 4), (Workers{0, 1}));
  EXPECT_EQ(shared.value(), 3);
}

TEST(Shard, NobodyIsFurtherAheadThanTheStaleness) {
  Shared shared(2, 2);
  EXPECT_EQ(shared.Push(0, 0, 1), Workers{0});
  EXPECT_EQ(shared.Push(0, 1, 1), Workers{0});
  EXPECT_EQ(shared.Push(0, 2, 1), Workers{});
  EXPECT_EQ(shared.shard.Behind(shared.workers, 2), Workers{1});
  EXPECT_EQ(shared.Push(1, 0, 1), (Workers{0, 1}));
  EXPECT_EQ(shared.value(), 2);  // each push counts half
}

TEST(Shard, WithoutABoundNobodyWaits) {
  Shared shared(2, kUnbounded);
  for (std::uint64_t step = 0; step < 100; ++step) EXPECT_EQ(shared.Push(0, step, 1), Workers{0});
  EXPECT_EQ(shared.value(), 50);
}

TEST(Shard, ARepeatedStepCountsOnceAndIsAnswered) {
  for (const std::uint32_t staleness : {0u, 3u}) {
    Shared shared(1, staleness);
    for (int i = 0; i < 3; ++i) EXPECT_EQ(shared.Push(0, 7, 1), Workers{0});
    EXPECT_EQ(shared.value(), 1);
  }
}

TEST(Shard, WhatOthersHaveOvertakenCountsLess) {
  Shared shared(2, kUnbounded, true);
  shared.Push(0, 0, 2);
  EXPECT_EQ(shared.value(), 1);
  shared.Push(1, 0, 2);  // one update came between: as many as there are others
  EXPECT_EQ(shared.value(), 2);
  for (std::uint64_t step = 1; step < 8; ++step) shared.Push(0, step, 0);
  shared.Push(1, 1, 2);  // seven
  EXPECT_EQ(shared.value(), 2.25f);
}

TEST(Shard, WhoHasGoneIsNotAwaited) {
  Shared shared(3, 0);
  shared.Push(0, 4, 1);
  shared.Push(1, 4, 3);
  shared.workers.is_awaited[2] = false;
  EXPECT_EQ(shared.Ready(), (Workers{0, 1}));
  EXPECT_EQ(shared.value(), 2);
  shared.workers.is_awaited = {false, false, false};
  EXPECT_EQ(shared.Ready(), Workers{});
  shared.workers.is_awaited = {true, true, true};
  shared.Push(0, 5, 3);
  shared.Push(1, 5, 3);
  EXPECT_EQ(shared.Push(2, 5, 3), (Workers{0, 1, 2}));
  EXPECT_EQ(shared.value(), 5);
}

TEST(Shard, AStepThatNobodyHasDataForChangesNothing) {
  Shared shared(2, 0);
  shared.Push(0, 0, 1, 0, kSgd);
  EXPECT_EQ(shared.Push(1, 0, 1, 0, kSgd), (Workers{0, 1}));
  EXPECT_EQ(shared.shard.state().updates, 0u);
}

TEST(Shard, NoNumbersAreZeros) {
  for (const std::uint32_t staleness : {0u, 3u}) {
    Shared shared(1, staleness);
    shared.Push(0, 0, 8);
    UpdateRule decays = kSgd;
    decays.weight_decay = 0.5;
    shared.shard.Take({.worker = 0, .step = 1, .rule = decays}, shared.workers);
    shared.Ready();
    EXPECT_EQ(shared.value(), 4);
  }
}

// What is in no update yet is not saved: its workers will repeat it.
TEST(Shard, ClocksLeaveOutWhatIsGathered) {
  Shared shared(2, 0);
  shared.Push(0, 0, 1);
  shared.Push(1, 0, 1);
  shared.Push(0, 1, 1);
  EXPECT_EQ(shared.shard.clocks().next, (std::vector<std::uint64_t>{1, 1}));
  Shared restored(2, 0);
  restored.shard = Shard(shared.shard.state(), shared.shard.clocks());
  restored.Push(0, 1, 1);
  EXPECT_EQ(restored.Push(1, 1, 1), (Workers{0, 1}));
  EXPECT_EQ(restored.value(), 2);
}

}  // namespace
}  // namespace hora
