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

std::shared_ptr<OutputPool> MemoryOf(std::size_t limit) {
  return std::make_shared<OutputPool>(limit);
}

bool IsMapped(const std::byte* page) {
  unsigned char resident = 0;
  return mincore(const_cast<std::byte*>(page), 1, &resident) == 0;
}

TEST(OutputPool, GivesTheSamePieceAgain) {
  const auto memory = MemoryOf(64 * kMiB);
  OutputPool::Buffer piece = OutputPool::Allocate(memory, 8 * kMiB);
  const std::byte* const first = piece.get();
  std::memset(piece.get(), 1, 8 * kMiB);
  piece.reset();
  EXPECT_EQ(memory->kept_bytes(), 8 * kMiB);
  piece = OutputPool::Allocate(memory, 8 * kMiB);
  EXPECT_EQ(piece.get(), first);
  EXPECT_EQ(memory->kept_bytes(), 0u);
}

TEST(OutputPool, ChoosesThePieceThatFitsBest) {
  const auto memory = MemoryOf(64 * kMiB);
  auto small = OutputPool::Allocate(memory, 4 * kMiB);
  auto fitting = OutputPool::Allocate(memory, 5 * kMiB);
  auto large = OutputPool::Allocate(memory, 16 * kMiB);
  const std::byte* const expected = fitting.get();
  const std::byte* const huge = large.get();
  small.reset();
  large.reset();
  fitting.reset();
  EXPECT_EQ(OutputPool::Allocate(memory, 4 * kMiB + 1).get(), expected);
  // Neither wastes more than a quarter, nor is too small.
  EXPECT_NE(OutputPool::Allocate(memory, 10 * kMiB).get(), huge);
}

TEST(OutputPool, KeepsNoMoreThanTheLimit) {
  const auto memory = MemoryOf(8 * kMiB);
  auto oldest = OutputPool::Allocate(memory, 4 * kMiB);
  auto older = OutputPool::Allocate(memory, 3 * kMiB);
  auto newest = OutputPool::Allocate(memory, 2 * kMiB);
  auto too_large = OutputPool::Allocate(memory, 9 * kMiB);
  const std::byte* const first = oldest.get();
  const std::byte* const second = older.get();
  const std::byte* const huge = too_large.get();
  oldest.reset();
  older.reset();
  newest.reset();
  EXPECT_EQ(memory->kept_bytes(), 5 * kMiB);
  EXPECT_FALSE(IsMapped(first));  // the operating system has it again
  EXPECT_TRUE(IsMapped(second));
  too_large.reset();
  EXPECT_EQ(memory->kept_bytes(), 5 * kMiB);
  EXPECT_FALSE(IsMapped(huge));
}

TEST(OutputPool, KeepsNothingAtLimitZeroAndNothingSmall) {
  const auto none = MemoryOf(0);
  OutputPool::Allocate(none, 2 * kMiB).reset();
  EXPECT_EQ(none->kept_bytes(), 0u);
  EXPECT_EQ(OutputPool::Allocate(none, 2 * kMiB).get_deleter().mapped_bytes, 0u);
  const auto some = MemoryOf(64 * kMiB);
  for (const std::size_t bytes : {std::size_t{0}, std::size_t{1}, kMiB - 1}) {
    const auto piece = OutputPool::Allocate(some, bytes);
    EXPECT_EQ(reinterpret_cast<std::uintptr_t>(piece.get()) % OutputPool::kAlignment, 0u);
  }
  EXPECT_EQ(some->kept_bytes(), 0u);
}

TEST(OutputPool, GivesEverythingBackWhenItEnds) {
  auto memory = MemoryOf(64 * kMiB);
  auto outlives = OutputPool::Allocate(memory, 4 * kMiB);
  auto kept = OutputPool::Allocate(memory, 4 * kMiB);
  std::byte* const outliving = outlives.get();
  const std::byte* const gone = kept.get();
  kept.reset();
  memory.reset();
  EXPECT_FALSE(IsMapped(gone));
  std::memset(outliving, 7, 4 * kMiB);
  EXPECT_EQ(outliving[4 * kMiB - 1], std::byte{7});
  outlives.reset();
  EXPECT_FALSE(IsMapped(outliving));
}

TEST(OutputPool, ServesManyThreads) {
  const auto memory = MemoryOf(6 * kMiB);
  std::vector<std::jthread> threads;
  for (int id = 1; id <= 4; ++id) {
    threads.emplace_back([&memory, id] {
      for (int i = 0; i < 200; ++i) {
        const auto piece = OutputPool::Allocate(memory, static_cast<std::size_t>(id) * kMiB);
        piece[0] = std::byte(id);
        piece[kMiB - 1] = std::byte(id);
        ASSERT_EQ(piece[0], piece[kMiB - 1]);
      }
    });
  }
  threads.clear();
  EXPECT_LE(memory->kept_bytes(), 6 * kMiB);
}

TEST(OutputPool, WorksInAForkedProcess) {
  const auto memory = MemoryOf(64 * kMiB);
  auto before = OutputPool::Allocate(memory, 4 * kMiB);
  std::memset(before.get(), 3, 4 * kMiB);
  const pid_t child = fork();
  ASSERT_GE(child, 0);
  if (child == 0) {
    const bool intact = before[4 * kMiB - 1] == std::byte{3};
    before.reset();
    const auto again = OutputPool::Allocate(memory, 4 * kMiB);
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
