#include "hora/cuda/plugin/copy_table.h"

#include <gtest/gtest.h>

#include <cstdint>
#include <memory>
#include <random>
#include <vector>

namespace hora {
namespace {

constexpr std::uintptr_t kBase = std::uintptr_t{1} << 40;

static_assert(SplitBytes(kBase, kBase, 100).width == 16);
static_assert(SplitBytes(kBase + 8, kBase, 100).width == 8);
static_assert(SplitBytes(kBase + 1, kBase, 100).width == 1);
static_assert(SplitBytes(kBase + 3, kBase + 3, 100).head == 13);
static_assert(SplitBytes(kBase + 3, kBase + 3, 5).head == 5);
static_assert(ElementsPerBlock(1) == 16384 && ElementsPerBlock(4) == 4096);

// For any addresses, head, vectors and tail cover the segment, and the vectors are aligned.
TEST(SegmentSplit, CoversEveryElementOnceAndAligned) {
  for (const std::uint32_t bytes : {1u, 2u, 4u, 8u}) {
    for (unsigned shifts = 0; shifts < 256; ++shifts) {
      for (const std::uint64_t elements : {1u, 3u, 17u, 1000u}) {
        const std::uintptr_t from = kBase + shifts % 16, to = kBase + 4096 + shifts / 16;
        const SegmentSplit split = SplitElements(from, to, bytes, elements);
        ASSERT_EQ(split.head + split.vectors * split.width + split.tail, elements);
        if (split.width == 1) continue;
        ASSERT_LT(split.head, 16u);
        ASSERT_LT(split.tail, split.width);
        if (split.vectors == 0) continue;
        ASSERT_EQ((from + split.head * bytes) % 16, 0u);
        ASSERT_EQ((to + split.head * bytes) % 16, 0u);
      }
    }
  }
}

// The width is 1 only if no head length aligns both addresses.
TEST(SegmentSplit, UsesVectorsWheneverPossible) {
  for (const std::uint32_t bytes : {2u, 4u, 8u}) {
    for (unsigned shifts = 0; shifts < 256; ++shifts) {
      const std::uintptr_t from = kBase + shifts % 16, to = kBase + shifts / 16;
      bool possible = false;
      for (std::uint32_t head = 0; head < 16; ++head) {
        possible |= (from + head * bytes) % 16 == 0 && (to + head * bytes) % 16 == 0;
      }
      ASSERT_EQ(SplitElements(from, to, bytes, 1000).width > 1, possible);
    }
  }
}

TEST(SegmentSplit, ByteCopyUsesTheWidestCommonAlignment) {
  for (std::uintptr_t from = kBase; from < kBase + 16; ++from) {
    for (std::uintptr_t to = kBase; to < kBase + 16; ++to) {
      const SegmentSplit split = SplitBytes(from, to, 1000);
      std::uint32_t widest = 16;
      while (from % widest != to % widest) widest /= 2;
      ASSERT_EQ(split.width, widest);
      ASSERT_EQ((from + split.head) % widest, 0u);
      ASSERT_EQ((to + split.head) % widest, 0u);
      ASSERT_EQ(split.head + split.vectors * widest + split.tail, 1000u);
    }
  }
}

TEST(BlockRange, BlocksFollowEachOtherWithoutGaps) {
  for (const std::uint64_t elements :
       {std::uint64_t{1}, std::uint64_t{16383}, std::uint64_t{16384}, std::uint64_t{16385},
        std::uint64_t{50'000}, std::uint64_t{3} << 33}) {
    for (const std::uint32_t width : {1u, 4u, 16u}) {
      const SegmentSplit split = SplitAt(width / 2, width, elements);
      const std::uint64_t blocks = BlocksOf(split, 16384);
      const std::uint64_t checked = std::min<std::uint64_t>(blocks, 5);
      for (std::uint64_t i = 0; i < 2 * checked; ++i) {  // the first ones and the last ones
        const auto block = static_cast<std::uint32_t>(i < checked ? i : blocks - (2 * checked - i));
        const BlockRange range = RangeOf(split, 16384, block);
        ASSERT_EQ(range.first, std::uint64_t{block} * (16384 / width));
        ASSERT_EQ(range.has_head, block == 0);
        ASSERT_EQ(range.has_tail, block == blocks - 1);
        ASSERT_EQ(range.last, range.has_tail ? split.vectors : range.first + 16384 / width);
        ASSERT_LE(range.first, range.last);
      }
    }
  }
}

TEST(CopyTable, FindsTheSegmentOfEachBlock) {
  std::mt19937 random{7};
  const auto table = std::make_unique<CopyTable<kLargeTableCapacity>>();
  std::vector<std::uint32_t> segment_of;
  std::uint32_t segment = 0;
  while (true) {
    const std::uint64_t blocks = 1 + (random() % 8 == 0 ? random() % 100 : 0);
    if (!table->Add(nullptr, nullptr, segment, blocks)) break;
    segment_of.insert(segment_of.end(), blocks, segment++);
  }
  EXPECT_EQ(segment, static_cast<std::uint32_t>(kLargeTableCapacity));
  ASSERT_EQ(table->blocks, segment_of.size());
  for (std::uint32_t block = 0; block < table->blocks; ++block) {
    ASSERT_EQ(table->SegmentAt(block), segment_of[block]);
  }
}

TEST(CopyTable, RejectsMoreBlocksThanAGridHolds) {
  CopyTable<kSmallTableCapacity> table;
  EXPECT_TRUE(table.Add(nullptr, nullptr, 1, 0x7FFFFFFF));
  EXPECT_FALSE(table.Add(nullptr, nullptr, 1, 1));
  EXPECT_EQ(table.segments, 1u);
}

}  // namespace
}  // namespace hora
