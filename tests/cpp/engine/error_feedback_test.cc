#include "hora/engine/lanes/error_feedback.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <string>
#include <vector>

namespace hora {
namespace {

TEST(ErrorFeedbackStore, KeepsAResidualPerTensor) {
  ErrorFeedbackStore store;
  const std::span<float> weight = store.Of("weight", 0, 3);
  EXPECT_EQ(std::ranges::count(weight, 0.0f), 3);
  weight[1] = 5;
  store.Of("group", 1, 2)[0] = 7;
  EXPECT_EQ(store.Of("weight", 0, 3).data(), weight.data());
  EXPECT_EQ(store.Of("weight", 0, 3)[1], 5);
  std::vector<std::string> seen;
  store.ForEach([&](const std::string& name, std::uint32_t tensor, std::span<float> residual) {
    if (!residual.empty()) seen.push_back(name + std::to_string(tensor));
  });
  EXPECT_EQ(seen, (std::vector<std::string>{"group1", "weight0"}));
}

TEST(ErrorFeedbackStore, ResetsTheResidualWhenTheSizeChanges) {
  ErrorFeedbackStore store;
  store.Of("weight", 0, 3)[0] = 5;
  EXPECT_EQ(store.Of("weight", 0, 4)[0], 0);
  EXPECT_TRUE(store.Of("empty", 0, 0).empty());
}

TEST(ErrorFeedbackStore, RestoreUndoesOnlyTheSavedOperation) {
  ErrorFeedbackStore store;
  ErrorFeedbackStore::Snapshot snapshot;
  store.Of("weight", 0, 3)[1] = 5;
  store.Save("weight", snapshot);
  store.Of("weight", 0, 3)[1] = 6;
  store.Of("weight", 1, 2)[0] = 7;
  store.Of("weight2", 0, 1)[0] = 8;
  store.Restore("weight", snapshot);
  EXPECT_EQ(store.Of("weight", 0, 3)[1], 5);
  EXPECT_EQ(store.Of("weight", 1, 2)[0], 0);
  EXPECT_EQ(store.Of("weight2", 0, 1)[0], 8);
}

}  // namespace
}  // namespace hora
