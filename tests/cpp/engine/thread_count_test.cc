#include "hora/engine/thread_count.h"

#include <gtest/gtest.h>

#include "support/rank_group.h"

namespace hora {
namespace {

TEST(ThreadCount, IsTheLowestOfAllLimits) {
  EXPECT_EQ(ThreadCount({}, {.cores = 6}), 6);
  EXPECT_EQ(ThreadCount({}, {.cores = 0}), 1);
  EXPECT_EQ(ThreadCount({}, {.cores = 48}), kMaxDefaultThreads);
  EXPECT_EQ(ThreadCount({.max_threads = 4}, {.cores = 6}), 4);
  EXPECT_EQ(ThreadCount({}, {.cores = 6, .local_ranks = 2, .quota = 7.5}), 3);
  EXPECT_EQ(ThreadCount({}, {.cores = 6, .local_ranks = 2, .quota = 1.0}), 1);
}

TEST(ThreadCount, OmpThreadsDoNotLimitTheNetwork) {
  EXPECT_EQ(ThreadCount({.omp_threads = 1}, {.cores = 6}), 1);
  EXPECT_EQ(NetworkThreadCount({.omp_threads = 1}, {.cores = 6}), 6);
  EXPECT_EQ(NetworkThreadCount({.omp_threads = 1}, {.cores = 6, .quota = 2.5}), 2);
}

TEST(ThreadCount, ExplicitSettingOverridesTheLimits) {
  EXPECT_EQ(ThreadCount({.threads = 3, .omp_threads = 1}, {.cores = 2}), 3);
  EXPECT_EQ(NetworkThreadCount({.threads = 1}, {.cores = 8}), 1);
  EXPECT_EQ(ThreadCount({.threads = 24, .max_threads = 1}, {.cores = 2, .quota = 1.0}), 24);
}

TEST(ThreadCount, WindowsGrowWithTheThreadsUpToALimit) {
  EXPECT_EQ(WindowBytesForThreads({.window_bytes = 8192, .max_threads = 1}, 1), 8192u);
  EXPECT_EQ(WindowBytesForThreads({.window_bytes = 8192}, 1 << 16), 8192u);
  EXPECT_EQ(WindowBytesForThreads({.window_bytes = 8192, .threads = 3}, 1), 3 * 8192u);
  EXPECT_EQ(WindowBytesForThreads({.window_bytes = 8192, .threads = 99}, 1), 16 * 8192u);
  EXPECT_EQ(WindowBytesForThreads({.window_bytes = 32 << 20, .threads = 3}, 1), 64u << 20);
}

TEST(ThreadCount, UnboundRanksDivideTheCores) {
  testing::RunRanks(3, [](testing::RankContext& self) {
    EXPECT_EQ(self.engine().ranks_sharing_cores(), 3);
    EXPECT_LE(self.engine().threads(), std::max(1, UsableCores() / 3));
  });
}

}  // namespace
}  // namespace hora
