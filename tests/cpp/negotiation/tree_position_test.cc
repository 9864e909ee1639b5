#include "hora/negotiation/tree_position.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <vector>

namespace hora {
namespace {

TEST(TreePosition, ParentsAndChildrenAgree) {
  for (const int size : {1, 2, 3, 9, 10, 64, 1000}) {
    for (const int fan_out : {1, 2, 3, 8, 1024}) {
      for (int rank = 0; rank < size; ++rank) {
        const TreePosition position = TreePosition::Of(rank, size, fan_out);
        EXPECT_EQ(position.is_root(), rank == 0);
        EXPECT_LE(position.children.size(), static_cast<std::size_t>(fan_out));
        if (rank == 0) continue;
        const TreePosition parent = TreePosition::Of(position.parent, size, fan_out);
        EXPECT_EQ(std::count(parent.children.begin(), parent.children.end(), rank), 1);
      }
    }
  }
}

TEST(TreePosition, SubtreesPartitionTheRanksEvenly) {
  for (const int fan_out : {1, 2, 5}) {
    for (int rank = 0; rank < 50; ++rank) {
      const TreePosition position = TreePosition::Of(rank, 50, fan_out);
      int next = rank + 1;
      int min_size = 50;
      int max_size = 0;
      for (const int child : position.children) {
        const RankRange subtree = position.SubtreeOf(child);
        EXPECT_EQ(subtree.first, next);
        EXPECT_EQ(subtree, TreePosition::Of(child, 50, fan_out).subtree);
        next = subtree.end;
        min_size = std::min(min_size, subtree.count());
        max_size = std::max(max_size, subtree.count());
      }
      EXPECT_EQ(position.subtree, (RankRange{rank, next}));
      EXPECT_LE(max_size, min_size + 1);  // also holds without children
    }
    EXPECT_EQ(TreePosition::Of(0, 50, fan_out).subtree, (RankRange{0, 50}));
  }
}

TEST(TreePosition, DepthIsMinimalForFanOut) {
  const auto depth = [](int rank, int size, int fan_out) {
    int hops = 0;
    while (rank != 0) {
      rank = TreePosition::Of(rank, size, fan_out).parent;
      ++hops;
    }
    return hops;
  };
  const auto deepest = [&](int size, int fan_out) {
    int hops = 0;
    for (int rank = 0; rank < size; ++rank) hops = std::max(hops, depth(rank, size, fan_out));
    return hops;
  };
  EXPECT_EQ(deepest(1, 2), 0);
  EXPECT_EQ(deepest(9, 8), 1);
  EXPECT_EQ(deepest(10, 8), 2);
  EXPECT_EQ(deepest(73, 8), 2);
  EXPECT_EQ(deepest(74, 8), 3);
  EXPECT_EQ(deepest(127, 2), 6);
  EXPECT_LE(depth(131071, 131072, 8), 6);
}

TEST(RankRange, ConvertsToRankSet) {
  EXPECT_EQ((RankRange{70, 73}).ToSet().ToString(), "70-72");
  EXPECT_EQ((RankRange{0, 64}).ToSet(), RankSet::AllOf(64));
  EXPECT_TRUE((RankRange{5, 5}).ToSet().empty());
}

TEST(TreePosition, OnlyFirstRankOfHostHasParentOnAnotherHost) {
  for (const std::vector<int>& sizes :
       {std::vector<int>{2, 2}, {3, 1, 4, 1, 5}, std::vector<int>(9, 3), {1, 1, 1}, {6}}) {
    const HostLayout layout(sizes);
    for (const int fan_out : {1, 2, 8}) {
      for (int rank = 0; rank < layout.size(); ++rank) {
        const TreePosition position = TreePosition::Of(rank, layout, fan_out);
        const bool is_host_leader = layout.local_of(rank) == 0;
        EXPECT_EQ(position.is_root(), rank == 0);
        EXPECT_LE(position.children.size(),
                  static_cast<std::size_t>(fan_out * (is_host_leader ? 2 : 1)));
        if (rank != 0) {
          const TreePosition parent = TreePosition::Of(position.parent, layout, fan_out);
          EXPECT_EQ(std::count(parent.children.begin(), parent.children.end(), rank), 1);
          const bool crosses_hosts = layout.host_of(rank) != layout.host_of(position.parent);
          EXPECT_EQ(crosses_hosts, is_host_leader);
          EXPECT_TRUE(!crosses_hosts || layout.local_of(position.parent) == 0);
        }
        int next = rank + 1;
        for (const int child : position.children) {
          EXPECT_EQ(position.SubtreeOf(child), TreePosition::Of(child, layout, fan_out).subtree);
          EXPECT_EQ(child, next);
          next = position.SubtreeOf(child).end;
        }
        EXPECT_EQ(position.subtree, (RankRange{rank, next}));
      }
    }
  }
}

}  // namespace
}  // namespace hora
