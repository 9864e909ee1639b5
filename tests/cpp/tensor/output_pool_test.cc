#include "hora/tensor/output_pool.h"

#include <gtest/gtest.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <cstdint>
#include <cstring>
#include <thread>
#include <vector>

#include "hora/base/int_math.h"

namespace hora {
namespace {

std::shared_ptr<OutputPool> MakePool(std::size_t limit) {
  return std::make_shared<OutputPool>(limit);
}

bool IsMapped(const std::byte* page) {
  unsigned char resident = 0;
  return mincore(const_cast<std::byte*>(page), 1, &resident) == 0;
}

TEST(OutputPool, ReusesAFreedBuffer) {
  const auto pool = MakePool(64 * kMiB);
  OutputPool::Buffer buffer = OutputPool::Allocate(pool, 8 * kMiB);
  const std::byte* const first = buffer.get();
  std::memset(buffer.get(), 1, 8 * kMiB);
  buffer.reset();
  EXPECT_EQ(pool->kept_bytes(), 8 * kMiB);
  buffer = OutputPool::Allocate(pool, 8 * kMiB);
  EXPECT_EQ(buffer.get(), first);
  EXPECT_EQ(pool->kept_bytes(), 0u);
}

TEST(OutputPool, ChoosesTheBestFit) {
  const auto pool = MakePool(64 * kMiB);
  auto small = OutputPool::Allocate(pool, 4 * kMiB);
  auto fitting = OutputPool::Allocate(pool, 5 * kMiB);
  auto large = OutputPool::Allocate(pool, 16 * kMiB);
  const std::byte* const expected = fitting.get();
  const std::byte* const huge = large.get();
  small.reset();
  large.reset();
  fitting.reset();
  EXPECT_EQ(OutputPool::Allocate(pool, 4 * kMiB + 1).get(), expected);
  // The 16 MiB buffer would waste more than a quarter, and the others are too small.
  EXPECT_NE(OutputPool::Allocate(pool, 10 * kMiB).get(), huge);
}

TEST(OutputPool, EvictsTheOldestBufferAtTheLimit) {
  const auto pool = MakePool(8 * kMiB);
  auto oldest = OutputPool::Allocate(pool, 4 * kMiB);
  auto older = OutputPool::Allocate(pool, 3 * kMiB);
  auto newest = OutputPool::Allocate(pool, 2 * kMiB);
  auto too_large = OutputPool::Allocate(pool, 9 * kMiB);
  const std::byte* const first = oldest.get();
  const std::byte* const second = older.get();
  const std::byte* const huge = too_large.get();
  oldest.reset();
  older.reset();
  newest.reset();
  EXPECT_EQ(pool->kept_bytes(), 5 * kMiB);
  EXPECT_FALSE(IsMapped(first));  // evicted
  EXPECT_TRUE(IsMapped(second));
  too_large.reset();
  EXPECT_EQ(pool->kept_bytes(), 5 * kMiB);
  EXPECT_FALSE(IsMapped(huge));
}

TEST(OutputPool, CachesNothingAtLimitZeroOrBelowTheMinimumSize) {
  const auto none = MakePool(0);
  OutputPool::Allocate(none, 2 * kMiB).reset();
  EXPECT_EQ(none->kept_bytes(), 0u);
  EXPECT_EQ(OutputPool::Allocate(none, 2 * kMiB).get_deleter().mapped_bytes, 0u);
  const auto some = MakePool(64 * kMiB);
  for (const std::size_t bytes : {std::size_t{0}, std::size_t{1}, kMiB - 1}) {
    const auto buffer = OutputPool::Allocate(some, bytes);
    EXPECT_EQ(reinterpret_cast<std::uintptr_t>(buffer.get()) % OutputPool::kAlignment, 0u);
  }
  EXPECT_EQ(some->kept_bytes(), 0u);
}

TEST(OutputPool, BuffersOutliveThePoolAndAreUnmapped) {
  auto pool = MakePool(64 * kMiB);
  auto outlives = OutputPool::Allocate(pool, 4 * kMiB);
  auto kept = OutputPool::Allocate(pool, 4 * kMiB);
  std::byte* const outliving = outlives.get();
  const std::byte* const gone = kept.get();
  kept.reset();
  pool.reset();
  EXPECT_FALSE(IsMapped(gone));
  std::memset(outliving, 7, 4 * kMiB);
  EXPECT_EQ(outliving[4 * kMiB - 1], std::byte{7});
  outlives.reset();
  EXPECT_FALSE(IsMapped(outliving));
}

TEST(OutputPool, ServesManyThreads) {
  const auto pool = MakePool(6 * kMiB);
  std::vector<std::jthread> threads;
  for (int id = 1; id <= 4; ++id) {
    threads.emplace_back([&pool, id] {
      for (int i = 0; i < 200; ++i) {
        const auto buffer = OutputPool::Allocate(pool, static_cast<std::size_t>(id) * kMiB);
        buffer[0] = std::byte(id);
        buffer[kMiB - 1] = std::byte(id);
        ASSERT_EQ(buffer[0], buffer[kMiB - 1]);
      }
    });
  }
  threads.clear();
  EXPECT_LE(pool->kept_bytes(), 6 * kMiB);
}

TEST(OutputPool, WorksInAForkedProcess) {
  const auto pool = MakePool(64 * kMiB);
  auto before = OutputPool::Allocate(pool, 4 * kMiB);
  std::memset(before.get(), 3, 4 * kMiB);
  const pid_t child = fork();
  ASSERT_GE(child, 0);
  if (child == 0) {
    const bool intact = before[4 * kMiB - 1] == std::byte{3};
    before.reset();
    const auto again = OutputPool::Allocate(pool, 4 * kMiB);
    std::memset(again.get(), 4, 4 * kMiB);
    _exit(intact ? 0 : 1);
  }
  int status = -1;
  ASSERT_EQ(waitpid(child, &status, 0), child);
  EXPECT_EQ(status, 0);
  EXPECT_EQ(before[0], std::byte{3});
}

}  // namespace
}  // namespace hora
